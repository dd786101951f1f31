"""The broker warns if the listener `default`, which nobody has configured, bypasses a login."""

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.hosting import configuration
from tests.broker_ext.access.deployment import FILE_AUTH, MTLS, TCP, TLS, dial, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.processes import run

pytestmark = pytest.mark.thorough

WARNING = "no listener is named 'default'"
OPEN = "listener 'default' admits anyone"
ANONYMOUS = {configuration.ANONYMOUS: {"allow_anonymous": True}}
PASSWORDS = {"password_file": "passwd"}
GUESTS = {"allow_anonymous": True}
DEVICES = {"devices": TLS}
CERTIFIED = {"listeners": {"devices": MTLS}}


@pytest.fixture(autouse=True)
def _files(ca):  # noqa: ARG001
    write("passwd", users("alice"))


def checked(listeners, access, *flags, plugins=None):
    plugins = {**(plugins or {}), DURABLE: {"data": "data", "access": access}}
    write("broker.yaml", yaml.safe_dump({"listeners": listeners, "plugins": plugins}))
    ended = run("serve", "--config", "broker.yaml", "--check-config", *flags)
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.parametrize(
    ("access", "plugins"),
    [
        (CERTIFIED, {}),
        (CERTIFIED, ANONYMOUS),
        (CERTIFIED, {configuration.ANONYMOUS: {"allow_anonymous": False}}),
        ({"listeners": {"devices": PASSWORDS}}, {}),
        ({"listeners": {"devices": {"require_certificate": True} | GUESTS}}, {}),
        ({"listeners": {"devices": {"require_certificate": True}}} | GUESTS, {}),
        ({"listeners": {"devices": {"allow_anonymous": False}}}, ANONYMOUS | FILE_AUTH),
    ],
)
def test_the_check_warns_of_an_added_listener_that_is_open(access, plugins):
    ended = checked(DEVICES, access, plugins=plugins)
    assert ended.err.count(WARNING) == 1
    assert "`default: {bind: 127.0.0.1:1883}`" in ended.err


@pytest.mark.linux("shards")
def test_the_check_also_warns_with_shards():
    assert checked(DEVICES, CERTIFIED, "--shards", "2").err.count(WARNING) == 1


@pytest.mark.main_path
async def test_the_start_warns_and_leaves_the_listener_open(monkeypatch, caplog):
    monkeypatch.setattr(configuration, "DEFAULT_BIND", TCP["bind"])
    broker = DurableBroker("data", listeners=DEVICES, access=CERTIFIED)
    assert WARNING not in caplog.text, "a program may not have set up its logging yet"
    async with broker:
        assert caplog.text.count(WARNING) == 1
        client = await dial(broker.port)
        assert (await client.connect(b"local")).reason == 0
        client.abort()


@pytest.mark.parametrize(
    ("listeners", "access", "flags"),
    [
        (DEVICES | {"default": {"bind": "127.0.0.1:1883"}}, CERTIFIED, ()),
        (DEVICES, CERTIFIED, ("--bind", TCP["bind"])),
        (DEVICES, {"listeners": {"devices": MTLS, "default": GUESTS}}, ()),
        (DEVICES, {}, ()),
        ({}, {}, ()),
    ],
)
def test_an_intended_open_listener_causes_no_warning(listeners, access, flags):
    ended = checked(listeners, access, *flags)
    assert OPEN in ended.out
    assert WARNING not in ended.err


@pytest.mark.parametrize(
    ("access", "plugins"), [(CERTIFIED | PASSWORDS, {}), (CERTIFIED, FILE_AUTH)]
)
def test_an_added_listener_with_a_login_causes_no_warning(access, plugins):
    ended = checked(DEVICES, access, plugins=plugins)
    assert "anyone" not in ended.out
    assert WARNING not in ended.err
