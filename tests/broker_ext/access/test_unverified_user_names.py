"""The rights of a user name that a client only claims.

amqtt's certificate plugin verifies the client id of a "certified" device, but not its user name. A
"trusted" name comes from a listener that requires a user name and checks no password.
"""

import sys
from unittest.mock import MagicMock

import pytest
from amqtt.contrib.cert import UserAuthCertPlugin
from amqtt.errors import BrokerError
from cryptography import x509

from broker_ext.hosting.configuration import ANONYMOUS
from tests.broker_ext.access.deployment import ANY_ID, MTLS, TCP, TLS, deployed, users, write
from tests.support.mqtt import will

pytestmark = pytest.mark.thorough

CERTIFICATES = {"amqtt.contrib.cert.UserAuthCertPlugin": {"uri_domain": "fleet"}}
NEEDS_NAME = {ANONYMOUS: {"allow_anonymous": False}}
PASSWORDS = {"password_file": "passwd"}
TOPIC_PLUGIN = {
    "amqtt.plugins.topic_checking.TopicAccessControlListPlugin": {
        "acl": {"backend": ["secret"], "sensor": ["secret"], "anonymous": ["public"]},
        "publish_acl": {"backend": ["#"]},
    }
}


@pytest.fixture(autouse=True)
def _files(_in_its_folder):
    write("acl", "topic public\npattern cmd/%c\nuser backend\ntopic cmd/#\n")
    write("passwd", users("sensor"))
    write("denied", "")


def fleet(plugins=CERTIFICATES, **access):
    files = {"acl_file": "acl", "denied_users_file": "denied"}
    return deployed({"default": TLS}, files | access, plugins)


def device(broker, ca, client_id, user):
    uri = x509.UniformResourceIdentifier(f"spiffe://fleet/device/{client_id}")
    tls = ca.issue(client_id, alternatives=[uri])
    return broker.login(user, tls=tls, client_id=client_id.encode(), clean=False)


def beside(devices, plugins=NEEDS_NAME):
    """A broker whose default listener verifies nobody, beside a listener with these options."""
    access = {"acl_file": "acl", **ANY_ID, "listeners": {"devices": devices}}
    return deployed({"default": TCP, "devices": TLS}, access, plugins)


def user_of(broker, client_id):
    return broker.plugin.context.get_session(client_id).user


def problems_of(broker, client_id):
    found = broker.core.events.problems.of(client_id, broker.core.clock.now_ms(), is_online=True)
    return {problem.kind: problem.text for problem in found}


async def test_a_certified_device_gets_only_its_own_rights(ca):
    async with fleet() as broker:
        backend = await device(broker, ca, "backend", b"backend")
        await backend.subscribe(b"cmd/#")
        lamp = await device(broker, ca, "lamp", b"backend")
        await lamp.deliver(b"cmd/door", b"unlock")
        await lamp.deliver(b"cmd/lamp", b"on")
        assert await backend.payloads(1) == [b"on"]
        assert "only the client id" in problems_of(broker, "lamp")["name_ignored"]
        assert not problems_of(broker, "backend")
        await device(broker, ca, "lamp", b"lamp")
        assert "name_ignored" not in problems_of(broker, "lamp")


async def test_topic_plugins_do_not_see_the_claim_of_a_certified_device(ca):
    async with fleet(CERTIFICATES | TOPIC_PLUGIN) as broker:
        for client_id, code in ("lamp", b"\x80"), ("backend", b"\x01"):
            client = await device(broker, ca, client_id, b"backend")
            assert await client.subscribe(b"secret") == code


@pytest.mark.parametrize(
    ("access", "name", "user"),
    [
        ({}, None, b""),
        ({"allow_anonymous": False}, b"sensor", b"lamp"),
        ({"client_ids": {"sensor": ["lamp"], "*": ["other"]}}, b"sensor", b"lamp"),
        (PASSWORDS, b"sensor", b"sensor"),
    ],
)
async def test_the_user_of_a_certified_device(ca, access, name, user):
    async with fleet(**access) as broker:
        await device(broker, ca, "lamp", name)
        assert user_of(broker, "lamp") == user


@pytest.mark.promise("P14")
async def test_a_certified_device_keeps_the_session_of_its_claimed_name(ca):
    async with fleet(NEEDS_NAME, allow_anonymous=True) as broker:
        await (await device(broker, ca, "lamp", b"sensor")).subscribe(b"cmd/lamp")
    for access in {}, PASSWORDS:
        async with fleet(**access) as broker:
            assert (await device(broker, ca, "lamp", b"other")).connack.reason
            lamp = await device(broker, ca, "lamp", b"sensor")
            assert lamp.connack.session_present


@pytest.mark.parametrize(("denied", "name"), [("lamp", None), ("lamp", b"x"), ("x", b"x")])
async def test_a_certified_device_is_denied_by_either_name(ca, denied, name):
    async with fleet() as broker:
        await device(broker, ca, "lamp", name)
        write("denied", denied)
        await broker.reload()
        assert b"lamp" not in broker.core.registry.owners
        assert (await device(broker, ca, "lamp", name)).connack.reason


async def test_a_backlog_that_only_the_claimed_name_may_read_waits_for_a_corrected_acl(ca):
    write("acl", "pattern cmd/%c\nuser sensor\ntopic news\n")
    async with fleet(NEEDS_NAME, allow_anonymous=True) as broker:
        lamp = await device(broker, ca, "lamp", b"sensor")
        await lamp.subscribe(b"news")
        await lamp.subscribe(b"cmd/lamp")
    async with fleet(NEEDS_NAME, allow_anonymous=True) as broker:
        await (await device(broker, ca, "door", b"sensor")).deliver(b"news", b"queued")
    async with fleet() as broker:
        lamp = await device(broker, ca, "lamp", b"sensor")
        assert await lamp.subscribe(b"news") == b"\x80"
        assert await lamp.subscribe(b"cmd/lamp") == b"\x01"
        write("acl", "user lamp\ntopic news\n")
        await broker.reload()
        assert await lamp.payloads(1) == [b"queued"]


class WithRoles(UserAuthCertPlugin):
    verifies_user_name = True

    async def authenticate(self, *, session):
        session.username = "lights"
        return await super().authenticate(session=session)


async def test_a_subclass_of_the_certificate_plugin_can_name_the_user(ca):
    async with fleet({f"{__name__}.WithRoles": {"uri_domain": "fleet"}}) as broker:
        await device(broker, ca, "lamp", b"backend")
        assert user_of(broker, "lamp") == b"lights"


class Undeclared(UserAuthCertPlugin):
    async def authenticate(self, *, session):
        return await super().authenticate(session=session)


class Declared(Undeclared):
    verifies_user_name = False


async def test_a_subclass_of_the_certificate_plugin_must_say_what_it_verifies(ca):
    with pytest.raises(BrokerError, match="`verifies_user_name = False`"):
        await fleet({f"{__name__}.Undeclared": {"uri_domain": "fleet"}}).__aenter__()
    async with fleet({f"{__name__}.Declared": {"uri_domain": "fleet"}}) as broker:
        await device(broker, ca, "lamp", b"backend")
        assert user_of(broker, "lamp") == b"lamp"


async def test_the_ldap_plugin_needs_a_password_and_a_literal_name(monkeypatch):
    monkeypatch.setitem(sys.modules, "ldap", MagicMock())  # every search and bind succeeds
    options = ("server", "base_dn", "user_attribute", "bind_dn", "bind_password")
    plugins = {"amqtt.contrib.ldap.UserAuthLdapPlugin": dict.fromkeys(options, "x")}
    async with deployed(plugins=plugins) as broker:
        assert await broker.admits(b"alice")
        assert not await broker.admits(b"alice", password=b"")
        assert not await broker.admits(b"al*")


async def test_a_name_without_a_token_gets_no_rights_beside_the_jwt_plugin():
    tokens = {"amqtt.contrib.jwt.UserAuthJwtPlugin": {"secret_key": "k" * 32, "user_claim": "sub"}}
    async with deployed(plugins={ANONYMOUS: {}} | tokens | TOPIC_PLUGIN) as broker:
        client = await broker.login(b"backend", password=None)
        assert await client.subscribe(b"secret") == b"\x80"


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(("name", "topic"), [(b"backend", b"cmd/lamp"), (b"script", b"public")])
async def test_a_trusted_name_has_its_own_rules_or_else_the_anonymous_rules(name, topic):
    async with beside(PASSWORDS) as broker:
        reader = await broker.login(name, client_id=b"reader")
        await reader.subscribe(topic)
        await (await broker.login(name)).deliver(topic, b"on")
        assert await reader.payloads(1) == [b"on"]
        assert not problems_of(broker, "reader")


@pytest.mark.usefixtures("ca")
async def test_topic_plugins_do_not_see_the_name_of_an_anonymous_client():
    async with beside(PASSWORDS, {ANONYMOUS: {}} | TOPIC_PLUGIN) as broker:
        guest = await broker.login(b"backend")
        assert await guest.subscribe(b"secret") == b"\x80"
        assert await guest.subscribe(b"public") == b"\x01"


@pytest.mark.usefixtures("ca")
async def test_topic_plugins_see_a_trusted_name_that_no_password_file_lists():
    async with beside(PASSWORDS, NEEDS_NAME | TOPIC_PLUGIN) as broker:
        assert await (await broker.login(b"script")).subscribe(b"public") == b"\x01"
        assert await (await broker.login(b"backend")).subscribe(b"secret") == b"\x01"
        assert await (await broker.login(b"sensor")).subscribe(b"secret") == b"\x80"


@pytest.mark.usefixtures("ca")
async def test_a_name_is_no_longer_trusted_when_it_gets_a_password():
    async with beside(PASSWORDS) as broker:
        await broker.login(b"backend")
        write("passwd", users("backend"))
        await broker.login(b"backend", client_id=b"later")
        assert user_of(broker, "later") == b""
        await broker.reload()
        assert list(broker.core.registry.owners) == [b"later"]


@pytest.mark.usefixtures("ca")
async def test_the_operator_is_told_if_certificates_can_name_any_user(caplog):
    async with beside(MTLS) as broker:
        assert "listener 'default' ignores user names" in caplog.text
        await broker.login(b"backend")
        assert user_of(broker, "backend") == b""
        assert "only anonymous rights" in problems_of(broker, "backend")["name_ignored"]


@pytest.mark.usefixtures("ca")
async def test_anonymous_rules_apply_where_the_rules_of_a_trusted_name_do_not_decide():
    anonymous = "topic news/#\ntopic deny news/staff\ntopic deny news/hidden\n"
    write("acl", anonymous + "user backend\ntopic news/staff\ntopic deny news/ads\n")
    async with beside(PASSWORDS) as broker:
        reader = await broker.login(b"backend", client_id=b"reader")
        assert await reader.subscribe(b"$share/g/news/other/#") == b"\x01"
        await reader.subscribe(b"news/+")
        writer = await broker.login(b"backend")
        for name in b"ads", b"hidden", b"staff", b"all":
            await writer.deliver(b"news/" + name, name)
        assert await reader.payloads(2) == [b"staff", b"all"]


@pytest.mark.parametrize("has_plugin", [False, True])
async def test_a_stored_will_has_anonymous_rights_only_for_a_trusted_name(has_plugin):
    rules = {"anonymous": ["public"]}
    plugins = {name: {"acl": rules, "publish_acl": rules} for name in TOPIC_PLUGIN if has_plugin}
    access = {"acl_file": "acl", **ANY_ID, "listeners": {"devices": PASSWORDS}}
    deployment = {"default": TCP, "devices": TCP}, access, NEEDS_NAME | plugins
    async with deployed(*deployment) as broker:
        await (await broker.login(b"reader")).subscribe(b"public")
        for name, listener in (b"sensor", "devices"), (b"script", "default"):
            assert await broker.admits(name, listener, will=will(b"public", name))
        await broker.plugin.close()  # the clients are connected, so their wills stay stored
    async with deployed(*deployment, will_recovery_delay=0) as broker:
        reader = await broker.login(b"reader")
        assert await reader.payloads(1) == [b"script"]
        await reader.quiet()
