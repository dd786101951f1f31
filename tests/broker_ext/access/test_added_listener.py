"""The listener `default`, which nobody has configured, must not bypass a login."""

import pytest
import yaml

from broker_ext.hosting import configuration
from tests.broker_ext.access.deployment import FILE_AUTH, MTLS, TCP, TLS, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.processes import run

pytestmark = pytest.mark.thorough

REFUSAL = "no listener is named 'default'"
OPEN = "listener 'default' admits anyone"
ANONYMOUS = {configuration.ANONYMOUS: {"allow_anonymous": True}}
PASSWORDS = {"password_file": "passwd"}
GUESTS = {"allow_anonymous": True}
DEVICES = {"devices": TLS}
CERTIFIED = {"listeners": {"devices": MTLS}}


@pytest.fixture(autouse=True)
def _files(ca):  # noqa: ARG001
    write("passwd", users("alice"))
    write("acl", "pattern #")


def checked(listeners, access, *flags, plugins=None):
    plugins = {**(plugins or {}), DURABLE: {"data": "data", "access": access}}
    write("broker.yaml", yaml.safe_dump({"listeners": listeners, "plugins": plugins}))
    return run("serve", "--config", "broker.yaml", "--check-config", *flags)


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
def test_the_check_refuses_an_added_listener_that_is_open(access, plugins):
    ended = checked(DEVICES, access, plugins=plugins)
    assert ended.code == 1
    assert REFUSAL in ended.err
    assert "`default: {bind: 127.0.0.1:1883}`" in ended.err


@pytest.mark.parametrize("options", [{"acl_file": "acl"}, {"require_certificate": True}])
@pytest.mark.parametrize(("login", "plugins"), [(PASSWORDS, {}), ({}, FILE_AUTH)])
def test_the_common_login_does_not_replace_an_acl_or_a_certificate(options, login, plugins):
    access = login | {"listeners": {"devices": options}}
    assert REFUSAL in checked(DEVICES, access, plugins=plugins).err
    for default in {"bind": None}, {"bind": "127.0.0.1:1883"}:
        assert checked(DEVICES | {"default": default}, access, plugins=plugins).code == 0


@pytest.mark.linux("shards")
def test_the_check_also_refuses_with_shards():
    assert REFUSAL in checked(DEVICES, CERTIFIED, "--shards", "2").err


def test_a_default_without_an_address_opens_nothing_and_causes_no_warning():
    ended = checked(DEVICES | {"default": {"bind": None}}, CERTIFIED)
    assert (ended.code, ended.err) == (0, "")
    assert "'default'" not in ended.out


@pytest.mark.parametrize(
    ("listeners", "access", "flags"),
    [
        (DEVICES | {"default": {"bind": "127.0.0.1:1883"}}, CERTIFIED, ()),
        (DEVICES, CERTIFIED, ("--bind", TCP["bind"])),
        (DEVICES, {"listeners": {"devices": MTLS, "default": GUESTS}}, ()),
        ({"devices": DEVICES["devices"] | {"cafile": None}}, {}, ()),
        ({}, {}, ()),
    ],
)
def test_an_intended_open_listener_is_accepted(listeners, access, flags):
    ended = checked(listeners, access, *flags)
    assert OPEN in ended.out
    assert (ended.code, ended.err) == (0, "")


@pytest.mark.parametrize(
    ("access", "plugins"),
    [(CERTIFIED | PASSWORDS, {}), (CERTIFIED, FILE_AUTH), (PASSWORDS | {"acl_file": "acl"}, {})],
)
def test_an_added_listener_with_a_login_is_accepted(access, plugins):
    ended = checked(DEVICES, access, plugins=plugins)
    assert "anyone" not in ended.out
    assert (ended.code, ended.err) == (0, "")
