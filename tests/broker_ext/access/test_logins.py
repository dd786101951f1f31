"""Every combination of login mechanisms, against a table of who must be admitted.

The table varies an auth plugin, the `access` options, and a "leftover" from a plain amqtt
configuration: the old `auth` section, or amqtt's anonymous plugin.
"""

from itertools import product

import jwt
import pytest
import yaml
from amqtt.broker import Broker
from amqtt.plugins.authentication import AnonymousAuthPlugin
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin

from broker_ext import Accepted, DurableSessionPlugin
from broker_ext.cli.configuration import CannotServe, serving_config
from broker_ext.hosting.broker import checked_config
from broker_ext.hosting.configuration import ANONYMOUS
from tests.broker_ext.access.deployment import (
    MTLS,
    TCP,
    TLS,
    deployed,
    may_publish,
    printed,
    started,
    users,
    write,
)
from tests.broker_ext.access.tokens import FROM_FILE, pem, token
from tests.broker_ext.plugin.auth_plugins import method
from tests.support.amqtt_broker import DURABLE

OLD_SECTION = {"auth": {"allow-anonymous": True}}


class Abstains(BaseAuthPlugin):
    """Like amqtt's JWT plugin, this plugin has no opinion on a client without a password."""

    verifies_user_name = True

    async def authenticate(self, *, session):
        return None if session.password is None else session.password == "pw"  # noqa: S105


class Method(BasePlugin):
    authentication_method = "word"

    def authentication_exchange(self, **_):
        return self

    async def proceed(self, data):
        return Accepted(b"alice") if data == b"pw" else None


class Renamed(AnonymousAuthPlugin):
    pass


PLUGINS = {
    "none": {},
    "file": {"amqtt.plugins.authentication.FileAuthPlugin": {"password_file": "passwd"}},
    "abstains": {f"{__name__}.Abstains": {}},
    "method": {f"{__name__}.Method": {}},
}
OPTIONS = {
    "none": {},
    "passwords": {"password_file": "passwd"},
    "jwt": {"jwt": FROM_FILE},
    "both": {"password_file": "passwd", "jwt": FROM_FILE},
}
LEFTOVERS = {
    "none": {},
    "old section": {},
    "anonymous on": {ANONYMOUS: {"allow_anonymous": True}},
    "anonymous off": {ANONYMOUS: {"allow_anonymous": False}},
}

# A cell has one letter for each of five clients: no name, alice without a password, alice with a
# wrong password, alice with her password, alice with her token.
# U = admitted as the user alice, a = admitted anonymously, - = refused.
TABLE = """
                      allow_anonymous:     unset, and the leftover is:
  plugin    option     false  true         none   old    on     off
  none      none       -----  aaaaa        -----  -----  aaaaa  -aaaa
  none      passwords  ---U-  a--U-        ---U-  ---U-  ---U-  ---U-
  none      jwt        ----U  aaaaU        ----U  ----U  ----U  ----U
  none      both       ---UU  a--UU        ---UU  ---UU  ---UU  ---UU
  file      none       ---U-  a--U-        ---U-  ---U-  a--U-  ---U-
  file      passwords  ---U-  a--U-        ---U-  ---U-  ---U-  ---U-
  file      jwt        ---UU  a--UU        ---UU  ---UU  ---UU  ---UU
  file      both       ---UU  a--UU        ---UU  ---UU  ---UU  ---UU
  abstains  none       ---U-  aa-U-        ---U-  ---U-  aa-U-  ---U-
  abstains  passwords  ---U-  a--U-        ---U-  ---U-  ---U-  ---U-
  abstains  jwt        ---UU  aa-UU        ---UU  ---UU  ---UU  ---UU
  abstains  both       ---UU  a--UU        ---UU  ---UU  ---UU  ---UU
  method    none       -----  aaaaa        -----  -----  aaaaa  -----
  method    passwords  ---U-  a--U-        ---U-  ---U-  ---U-  ---U-
  method    jwt        ----U  aaaaU        ----U  ----U  ----U  ----U
  method    both       ---UU  a--UU        ---UU  ---UU  ---UU  ---UU
"""
ROWS = {(row[0], row[1]): row[2:] for row in map(str.split, TABLE.splitlines()[3:])}

# The same for a broker that verifies users on no listener. allow_anonymous: false, true, unset.
WITHOUT_VERIFICATION = {
    "none": ["-----", "aaaaa", "-----"],
    "old section": ["-----", "aaaaa", "aaaaa"],
    "anonymous on": ["-----", "aaaaa", "aaaaa"],
    "anonymous off": ["-----", "aUUUU", "-UUUU"],
}
ALLOW = {"false": {"allow_anonymous": False}, "true": {"allow_anonymous": True}, "unset": {}}


@pytest.fixture(autouse=True)
def _files(_in_its_folder):
    write("passwd", users("alice"))
    write("keys", pem("ES256"))


def configured(access, plugin="none", leftover="none"):
    """A configuration with one listener for each entry of ``access``."""
    listeners = {name: TLS if "user_from" in access[name] else TCP for name in access}
    ours = {"durability": "os", "max_failed_logins": 1000, "access": {"listeners": access}}
    return {
        "listeners": {"default": TCP} | listeners,
        "plugins": LEFTOVERS[leftover] | PLUGINS[plugin] | {DURABLE: ours | {"data": "data"}},
        **(OLD_SECTION if leftover == "old section" else {}),
    }


async def outcome(broker, listener, user, password, **options):
    client_id = b"%d" % len(broker.clients)
    options |= {"password": password, "client_id": client_id, "clean": True}
    if not await broker.admits(user, listener, **options):
        return "-"
    view = broker.plugin.context.get_session(client_id.decode())
    return {b"alice": "U", b"": "a"}[view.user]


async def cell(broker, listener):
    passwords = (None, b"wrong", b"pw", token(sub="alice"))
    clients = [(None, None), *((b"alice", password) for password in passwords)]
    return "".join([await outcome(broker, listener, *client) for client in clients])


@pytest.mark.thorough
@pytest.mark.promise("P14")
@pytest.mark.parametrize("leftover", LEFTOVERS)
@pytest.mark.parametrize("plugin", PLUGINS)
async def test_who_is_admitted(plugin, leftover, ca, caplog):
    caplog.set_level("INFO", "amqtt_durable")
    access = {f"{o} {a}": OPTIONS[o] | ALLOW[a] for o, a in product(OPTIONS, ALLOW)}
    access["mtls"] = MTLS | OPTIONS["both"] | ALLOW["true"]
    columns = {"false": 0, "true": 1, "unset": 2 + list(LEFTOVERS).index(leftover)}
    async with started(configured(access, plugin, leftover)) as broker:
        said = [line for line in caplog.messages if " admits " in line]
        for option, allow in product(OPTIONS, ALLOW):
            listener, expected = f"{option} {allow}", ROWS[plugin, option][columns[allow]]
            assert await cell(broker, listener) == expected, listener
            (line,) = (line for line in said if repr(listener) in line)
            assert ("anyone" in line) == ("a" in expected), line
            if plugin == "method":
                for word, result in ((b"pw", "U"), (b"wrong", "-")):
                    enhanced = {"version": 5, "properties": method(b"word", word)}
                    assert await outcome(broker, listener, b"bob", None, **enhanced) == result
        assert await outcome(broker, "mtls", b"bob", token(), tls=ca.issue("alice")) == "U"


@pytest.mark.thorough
@pytest.mark.parametrize("leftover", LEFTOVERS)
async def test_who_is_admitted_if_no_listener_verifies_users(leftover):
    async with started(configured(ALLOW, leftover=leftover)) as broker:
        assert [await cell(broker, name) for name in ALLOW] == WITHOUT_VERIFICATION[leftover]


@pytest.mark.parametrize(
    ("listed", "expected"),
    [("alice", ["-----", "aaaaa", "-aaaa"]), ("bob", ["-----", "aaaaa", "-UUUU"])],
)
async def test_who_is_admitted_beside_a_listener_with_passwords(listed, expected):
    write("passwd", users(listed))
    access = ALLOW | {"devices": OPTIONS["passwords"]}
    async with started(configured(access, leftover="anonymous off")) as broker:
        assert [await cell(broker, name) for name in ALLOW] == expected


@pytest.mark.parametrize("allow_anonymous", [True, False])
async def test_a_second_anonymous_plugin_verifies_no_name(allow_anonymous):
    plugins = {ANONYMOUS: {}, f"{__name__}.Renamed": {"allow_anonymous": allow_anonymous}}
    async with deployed(access=OPTIONS["jwt"], plugins=plugins) as broker:
        assert await cell(broker, "default") == "----U"


async def test_a_claimed_name_gets_no_rights_from_a_topic_plugin():
    acl = {"acl": {"alice": ["secret"]}, "publish_acl": {"alice": []}}
    plugins = {"amqtt.plugins.topic_checking.TopicAccessControlListPlugin": acl}
    async with deployed(access=OPTIONS["jwt"] | ALLOW["true"], plugins=plugins) as broker:
        alice = await broker.login(b"alice", password=token(sub="alice"))
        other = await broker.login(b"alice", password=None, client_id=b"other")
        assert await alice.subscribe(b"secret") == b"\x01"
        assert await other.subscribe(b"secret") == b"\x80"


@pytest.mark.usefixtures("ca")
async def test_a_check_says_who_can_connect():
    config = configured({"apps": OPTIONS["both"], "devices": MTLS}, leftover="anonymous off")
    assert DurableSessionPlugin.of(Broker(config)).check() == [
        "listener 'default' admits anyone, as an anonymous client",
        (
            "listener 'apps' admits users with a token from https://login.test; "
            "users accepted by the password file passwd"
        ),
        "listener 'devices' admits users with a client certificate (named by its cn)",
    ]


async def test_serve_honours_the_old_anonymous_section():
    config = serving_config(OLD_SECTION | {"listeners": {"default": TCP}}, admin="off")
    config["plugins"][DURABLE]["data"] = "data"
    async with started(config) as broker:
        assert await cell(broker, "default") == "aaaaa"


def test_the_old_anonymous_section_opens_no_listener_beside_a_real_login():
    config = configured({"apps": OPTIONS["jwt"]}, leftover="old section")
    config["listeners"]["default"] = {"bind": ":1883"}
    with pytest.raises(CannotServe, match="refusing to listen"):
        serving_config(config)


class Bans(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return session.username != "bob"


@pytest.mark.parametrize(
    ("access", "leftover", "is_open"),
    [
        ({}, {}, False),
        (ALLOW["false"], {}, False),
        ({}, LEFTOVERS["anonymous off"], False),
        ({}, {"amqtt.plugins.authentication.AnonymousAuthPlugin": {}}, True),
    ],
)
async def test_a_ban_list_is_no_way_around_the_password_file(access, leftover, is_open):
    plugins = PLUGINS["file"] | leftover | {f"{__name__}.Bans": {}}
    async with deployed(access=access, plugins=plugins) as broker:
        assert await cell(broker, "default") == ("a--U-" if is_open else "---U-")
        assert ("anyone" in broker.plugin.check()[0]) is is_open


@pytest.mark.parametrize("bans", ["BannedIds", "TrustsNames"])
async def test_a_ban_list_is_no_way_around_amqtts_jwt_plugin(bans):
    options = {"secret_key": "k" * 32, "user_claim": "sub"}
    plugins = {"amqtt.contrib.jwt.UserAuthJwtPlugin": options, f"{__name__}.{bans}": {}}
    async with deployed(plugins=plugins) as broker:
        assert not await broker.admits(None)
        for password in (None, b"", b"wrong"):
            assert not await broker.admits(b"alice", password=password)
        signed = jwt.encode({"sub": "alice"}, jwt.Key.load("k" * 32, "HS256"))
        assert await broker.admits(b"alice", password=signed.encode())


async def test_a_guest_cannot_claim_the_user_of_an_authentication_method():
    rules = {"acl": {"alice": ["secret"]}, "publish_acl": {"alice": []}}
    plugins = {
        "tests.broker_ext.plugin.auth_plugins.Riddle": {},
        "amqtt.plugins.authentication.AnonymousAuthPlugin": {},
        "amqtt.plugins.topic_checking.TopicAccessControlListPlugin": rules,
    }
    async with deployed(plugins=plugins) as broker:
        assert await (await broker.login(b"alice")).subscribe(b"secret") == b"\x80"


class BannedIds(BaseAuthPlugin):
    verifies_user_name = False

    async def authenticate(self, *, session):
        return session.client_id != f"stolen from {session.username}"


async def answers_riddle(broker, client_id):
    given = method(b"riddle", b"friend")
    return await broker.admits(None, client_id=client_id, version=5, properties=given)


async def test_a_ban_list_is_asked_about_guests_and_the_users_of_a_method():
    plugins = {"tests.broker_ext.plugin.auth_plugins.Riddle": {}, f"{__name__}.BannedIds": {}}
    async with deployed(access={"allow_anonymous": True}, plugins=plugins) as broker:
        assert await answers_riddle(broker, b"pump")
        assert not await answers_riddle(broker, b"stolen from alice")
        assert await broker.admits(None, client_id=b"guest")
        assert not await broker.admits(None, client_id=b"stolen from None")


def served_with(plugin, listeners, access):
    config = {"listeners": listeners, "plugins": {f"{__name__}.{plugin.__name__}": {}}}
    return started(checked_config("data", None, config, {"access": access}))


class TrustsNames(BannedIds):
    verifies_user_name = True


@pytest.mark.parametrize(("plugin", "has_rights"), [(BannedIds, False), (TrustsNames, True)])
async def test_the_declaration_decides_whether_a_claimed_name_has_its_rights(plugin, has_rights):
    write("acl", "pattern write sensors/%u")
    access = {"acl_file": "acl", "allow_anonymous": True}
    async with served_with(plugin, {"default": TCP}, access) as broker:
        pump = await broker.login(b"pump", version=5)
        assert await may_publish(pump, b"sensors/pump") is has_rights
        assert not await broker.admits(b"pump", client_id=b"stolen from pump")


@pytest.mark.parametrize("local", [{}, {"allow_anonymous": True}])
async def test_a_ban_list_opens_no_listener(local):
    write("acl", "pattern #")
    devices = {"password_file": "passwd", "acl_file": "acl"}
    access = {"listeners": {"default": local, "devices": devices}}
    async with served_with(BannedIds, {"default": TCP, "devices": TCP}, access) as broker:
        assert await broker.admits(None) is bool(local)
        assert not await broker.admits(None, client_id=b"stolen from None")
        assert not await broker.admits(b"alice", "devices", password=b"wrong")


async def test_the_check_names_a_listener_that_alone_has_no_acl():
    write("acl", "pattern #")
    access = {"password_file": "passwd", "listeners": {"devices": {"acl_file": "acl"}}}
    async with deployed({"default": TCP, "devices": TCP}, access) as broker:
        assert ["no acl_file applies" in line for line in broker.plugin.check()] == [True, False]


async def test_the_user_of_a_method_cannot_create_a_session_under_the_name_of_another():
    plugins = PLUGINS["file"] | {"tests.broker_ext.plugin.auth_plugins.Riddle": {}}
    write("passwd", users("alice", "bob"))
    async with deployed(plugins=plugins) as broker:
        assert not await answers_riddle(broker, b"bob")
        assert await answers_riddle(broker, b"pump")


@pytest.mark.parametrize("has_guests", [False, True])
async def test_an_authentication_method_is_required_unless_guests_are_invited(has_guests):
    plugins = {"tests.broker_ext.plugin.auth_plugins.Riddle": {}}
    plugins |= {"amqtt.plugins.authentication.AnonymousAuthPlugin": {}} if has_guests else {}
    async with started(checked_config("data", "127.0.0.1:0", {"plugins": plugins}, {})) as broker:
        assert await broker.admits(None) is has_guests


class Vetoes(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return None if session.password == "pw" else False  # noqa: S105


async def test_a_plugin_that_relied_on_the_anonymous_plugin_gets_advice(caplog):
    caplog.set_level("WARNING", "amqtt_durable")
    plugins = LEFTOVERS["anonymous off"] | {f"{__name__}.Vetoes": {}}
    async with deployed(plugins=plugins) as broker:
        assert "must return True" in broker.plugin.check()[0]
        assert not await broker.admits(b"alice", password=b"wrong")
        assert "must return True" not in caplog.text
        assert not await broker.admits(b"alice")
        assert not await broker.admits(b"bob")
        assert caplog.text.count("must return True") == 1


async def test_the_manuals_replacement_for_the_old_sections_keeps_their_rules():
    config = yaml.safe_load(printed("amqtt", "instead of auth and topic-check"))
    async with started(config | {"listeners": {"default": TCP}}) as broker:
        assert await cell(broker, "default") == "---U-"
        alice = await broker.login(b"alice")
        assert await alice.subscribe(b"sensors/#", b"secret") == b"\x01\x80"
        sender = await broker.login(b"alice", client_id=b"sender")
        await sender.deliver(b"sensors/bob", b"denied")
        await sender.deliver(b"sensors/alice", b"allowed")
        assert await alice.payloads(1) == [b"allowed"]


class HandlesEveryEvent(BasePlugin):
    def __getattr__(self, _name):
        return self._handle

    async def _handle(self, **_):
        pass


async def test_a_plugin_that_handles_every_event_is_no_login_method():
    plugins = LEFTOVERS["anonymous off"] | {f"{__name__}.HandlesEveryEvent": {}}
    async with deployed(plugins=plugins) as broker:
        assert await cell(broker, "default") == "-UUUU"
