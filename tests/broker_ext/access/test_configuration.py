"""Each configuration either takes effect, or causes an error that names the mistake."""

import sys

import pytest
import yaml
from amqtt.errors import BrokerError

from broker_ext.cli import running
from broker_ext.cli.configuration import CannotServe, read_yaml, serving_config
from broker_ext.config.settings import read_settings
from broker_ext.hosting.configuration import ANONYMOUS
from tests.broker_ext.access.deployment import (
    TLS,
    Authority,
    deployed,
    dial,
    read,
    server,
    started,
    users,
    write,
)
from tests.support.amqtt_broker import DURABLE, configuration
from tests.support.ports import free_port
from tests.support.processes import COMMAND

OURS = f"plugins:\n  {DURABLE}:\n    "
CERTIFICATE = "certfile: server.crt, keyfile: server.key"
WITH_TLS = f"listeners: {{default: {{ssl: true, {CERTIFICATE}, cafile: ca.crt}}}}\n"


def listener(options):
    return f"{OURS}access: {{listeners: {{default: {{{options}}}}}}}\n"


def check(text):
    running.check(serving_config(read_yaml(write("b.yaml", text))))


MISTAKES = {
    "b.yaml:4: 'plugins' is already set in line 1": OURS + "data: a\nplugins: {}",
    "b.yaml:4: 'data' is already set in line 3": OURS + "data: a\n    'data': b",
    "b.yaml:3: 'a.B' is already set in line 2": "plugins:\n- a.B: {c: 1}\n- a.B",
    "write broker_ext.DurableSessionPlugin": OURS + "\n  broker_ext.plugin.DurableSessionPlugin:",
    "b.yaml:3: max_age is 24:00": OURS + "max_age: 24:00",
    "max_inflight is 010": OURS + "max_inflight: 010",
    "months as days": OURS + "max_age: 6M",
    "old 'auth' section": OURS + "\nauth: {allow-anonymous: false}",
    "old 'topic-check' section": OURS + "\ntopic-check: {enabled: true}",
    "session_expiry_interval is -1": "session_expiry_interval: -1",
    "'a' and 'default' both bind port 1883": "listeners: {a: {bind: 'localhost:1883'}}",
    "'b' and 'default' both bind port 1883": "listeners: {b: {type: ws}}",
    "ca.crt is not a directory": OURS + "data: ca.crt/data",
    "'default' has a certfile": f"listeners: {{default: {{{CERTIFICATE}}}}}",
    "'a' has a certfile": f"listeners:\n a: {{bind: '127.0.0.1:1', {CERTIFICATE}}}\n"
    f" b: {{bind: '127.0.0.1:2', ssl: true, {CERTIFICATE}}}",
    "belongs under access.listeners.default": "listeners: {default: {require_certificate: true}}",
    "crl_file is set per listener": OURS + "access: {crl_file: ca.crl}",
    "has 'devices', but the listeners are default": OURS + "access: {listeners: {devices: {}}}",
    "did you mean 'acl_file'": OURS + "access: {aclfile: acl}",
    "acl_file is empty": OURS + "access: {acl_file: }",
    "access.acl_file none: No such file": OURS + "access: {acl_file: none}",
    "passwd:2: the hash": OURS + "access: {password_file: passwd}",
    "passwd:2: the hash is": "plugins:\n amqtt.plugins.authentication.FileAuthPlugin:\n"
    "  password_file: passwd",
    "but lock clients out: nobody can log in": OURS + "access: {allow_anonymous: false}",
    "user_from needs require_certificate": listener("user_from: cn"),
    "require_certificate needs ssl: true": listener("require_certificate: true"),
    "needs a cafile": listener("require_certificate: on") + WITH_TLS.replace("cafile: ca.crt", ""),
    "passwd: expected CA certificates": WITH_TLS.replace("ca.crt", "passwd"),
    "ca.crt: expected certificate revocation lists": listener("crl_file: ca.crt") + WITH_TLS,
    "mixed.crl: the file has a certificate": listener("crl_file: mixed.crl") + WITH_TLS,
    "proxy_from has 'lb'": listener("proxy_from: [lb]"),
    "only the common name": listener(
        "proxy_from: ['::1'], require_certificate: true, user_from: san_dns"
    ),
}


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize("told", MISTAKES)
def test_check_config_reports_each_mistake(told):
    write("passwd", users("alice") + "bob:$argon2id$v=19$m=65536")
    Authority("other")
    write("mixed.crl", read("ca.crl") + read("other.crt"))
    with pytest.raises(CannotServe, match=told):
        check(MISTAKES[told])


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(
    "text",
    [
        "\ufeff" + OURS.replace("\n", "\r\n") + "max_age: 6m",
        OURS + "\nauth: {allow-anonymous: true}\ntopic-check: {enabled: false}",
        f"listeners: {{default: {{{CERTIFICATE}}}, a: {{bind: '127.0.0.1:1', ssl: true}}}}",
        f"listeners: {{default: {{{CERTIFICATE}, ssl: false}}}}",
        "listeners: {default: &d {bind: '127.0.0.1:1'}, a: {<<: *d, bind: '127.0.0.2:1'}}",
    ],
)
def test_check_config_accepts_unusual_but_valid_files(text, capsys):
    check(text)
    assert "is valid" in capsys.readouterr().out


def test_a_listener_without_a_bind_does_not_get_every_interface_from_amqtt():
    config = serving_config({"listeners": {"default": {"type": "external"}, "a": {"type": "ws"}}})
    assert config["listeners"]["a"]["bind"] == "127.0.0.1:1883"


@pytest.mark.parametrize("stored", ["$6$salt$" + "a./" * 28 + "aa", "$2y$10$" + "a" * 53])
@pytest.mark.parametrize(
    ("text", "outcome"),
    [
        (OURS + "access: {password_file: passwd}", "cannot start"),
        (MISTAKES["passwd:2: the hash is"], "would start, but lock clients out"),
    ],
)
def test_check_config_names_a_hash_of_crypt_and_its_effect(stored, text, outcome):
    write("passwd", users("alice") + f"bob:{stored}")
    with pytest.raises(CannotServe, match=f"{outcome}: passwd:2: the hash has a format of crypt"):
        check(text)


def test_a_size_may_have_a_fraction():
    assert read_settings({"max_bytes": "1.2GiB"}).max_bytes == 1_288_490_188


def test_each_public_listener_needs_access_options_of_its_own_or_common_ones():
    listeners = "listeners: {default: {bind: ':1'}, a: {bind: ':2'}}\n"
    common = serving_config(yaml.safe_load(listeners + OURS + "access: {password_file: passwd}"))
    assert ANONYMOUS not in common["plugins"]
    with pytest.raises(CannotServe, match="refusing to listen on :2"):
        serving_config(yaml.safe_load(listeners + listener("password_file: passwd")))


async def test_an_old_auth_section_beside_plugins_stops_an_embedded_broker(tmp_path):
    with pytest.raises(BrokerError, match="old 'auth' section"):
        await started(configuration(tmp_path, auth={"password-file": "passwd"})).__aenter__()


@pytest.mark.thorough
@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(
    "command",
    [(*COMMAND, "serve", "--config"), (sys.executable, "-m", "amqtt.scripts.broker_script", "-c")],
    ids=["serve", "amqtt"],
)
async def test_a_listener_keeps_its_own_type_and_ssl(command):
    port = free_port()
    plain = {"type": "tcp", "ssl": False, "bind": f"127.0.0.1:{port}"}
    listeners = {"default": TLS | {"type": "ws"}, "plain": plain}
    ours = {"admin": False, "access": {"allow_anonymous": True}}
    write("b.yaml", yaml.safe_dump({"listeners": listeners, "plugins": {DURABLE: ours}}))
    async with server(*command, "b.yaml", port=port):
        client = await dial(port)
        assert (await client.connect(b"id")).reason == 0
        client.abort()


async def test_the_dashboard_gives_its_port_up_to_a_listener():
    bind = {"bind": f"127.0.0.1:{free_port()}"}
    async with deployed({"default": bind}, {"allow_anonymous": True}, admin=bind) as broker:
        assert await broker.admits(None)
        assert broker.plugin.admin_listener.url
