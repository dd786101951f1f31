"""Configurations that only look protected, each with the cures that its refusal names."""

from dataclasses import dataclass, field

from amqtt.plugins.base import BaseAuthPlugin, BasePlugin, BaseTopicPlugin

from tests.broker_ext.access.deployment import FILE_AUTH, MTLS, TCP, TLS
from tests.support.amqtt_broker import ACL_PLUGIN, ANONYMOUS, ANONYMOUS_PLUGIN

SERVE, SCRIPT, AMQTT, PROGRAM = "serve", "amqtt -c", "Broker", "DurableBroker"
CHECK, SHARDS = "--check-config", "shards"
COMPLETING = (SERVE, CHECK, SHARDS, PROGRAM)
"""The ways that add a listener and guests on loopback, and convert text to amqtt's enums."""
FROM_A_FILE = (SERVE, CHECK, SHARDS, SCRIPT)
EVERY_WAY = (*FROM_A_FILE, AMQTT, PROGRAM)
STATED = (*FROM_A_FILE, PROGRAM)
"""The ways in which the broker sees the listeners as they were written."""


@dataclass
class Case:
    """hole and cures: the parts of a configuration. A cure replaces parts of the hole."""

    refusal: str
    hole: dict
    cures: list = field(default_factory=list)
    ways: tuple = EVERY_WAY


async def refuse(self, *, session, **_):  # noqa: ARG001
    return False


class LoginOnPlainBase(BasePlugin):
    authenticate = refuse


class TopicsOnLoginBase(BaseAuthPlugin):
    authenticate = topic_filtering = refuse


class MisspelledLogin(BaseAuthPlugin):
    authenticate_user = refuse


class MisspelledTopics(BaseTopicPlugin):
    topic_filter = refuse


class Both(BaseAuthPlugin, BaseTopicPlugin):
    authenticate = topic_filtering = refuse


class Method(BasePlugin):
    authentication_method = "TOKEN"

    def authentication_exchange(self, *, client_id): ...


class Bans(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return session.username != "mallory"


class DeclaredBans(Bans):
    verifies_user_name = False


class BansWithText(Bans):
    verifies_user_name = "False"


class DeclaredLogin(Bans):
    verifies_user_name = True


class BansOfALogin(DeclaredLogin):
    authenticate = Bans.authenticate


def own(*plugins):
    return {"plugins": {f"{__name__}.{plugin.__name__}": {} for plugin in plugins}}


def beside(parts, plugin):
    return {"plugins": parts["plugins"] | own(plugin)["plugins"]}


def on(listener, common=None, **options):
    return {"access": {**(common or {}), "listeners": {listener: options}}}


def http(**options):
    server = {"host": "127.0.0.1", "port": 1, "user_uri": "/"}
    return {"plugins": {"amqtt.contrib.http.UserAuthHttpPlugin": server | options}}


def jwt(key):
    options = {"secret_key": key, "user_claim": "sub"}
    return {"plugins": {"amqtt.contrib.jwt.UserAuthJwtPlugin": options}}


def default(listener, **section):
    return {"listeners": {"default": listener | section}, "access": LOGIN}


def partners(**section):
    first = {**TLS, "cafile": "ca.crt"}
    return {"listeners": {"default": first, "partners": TCP | {"capath": "."} | section}}


LOGIN = {"password_file": "passwd"}
ACL = {"acl_file": "acl"}
GUESTS = {"allow_anonymous": True}
REQUIRED = TLS | {"client_cert": "required"}
PROTECTED = {"access": LOGIN | ACL}
BARE = {ANONYMOUS_PLUGIN: {}}
FOR_USERS, BY_ID = "user admin\ntopic #", "pattern write doors/%c"
OWN_ID, ANY_ID = {"*": ["%u"]}, {"*": ["*"]}
WEB = {"default": TCP, "web": TCP | {"type": "ws"}}
CERTFILE = TCP | {"certfile": "server.crt", "keyfile": "server.key"}
NAMED_DEFAULT = [
    {"listeners": {"devices": TLS, "default": {"bind": None}}},
    {"listeners": {"devices": TLS, "default": TCP}},
]
FOR_SENSORS = {"acl": {"sensor": ["a"]}, "publish_acl": {"sensor": ["sensors/#"]}}
NAME_CURES = [on("default", ACL, **LOGIN), on("default", ACL, allow_anonymous=True)]

ADDED = "no listener is named 'default'"
CLAIMS = "has rules for users, but the clients of listener 'default' could claim any name"
CHOOSES = "the ACL file acl grants topics by %c, but the clients of listener 'default' may choose"
WEB_PAGE = "any web page in a browser could connect to listener 'web'"
PLAIN_TEXT = "would be used as plain text"
UNDECLARED = "Bans may be a login or a ban list, .* on listener 'default'"
FOR_GUESTS = "Bans may be a login or a ban list, and would not be asked about the guests"
NO_TLS = "`client_cert: required`, but would ask for no certificate, because it has no TLS"
OWN_CA = "'partners' has a CA of its own, but would also trust the cafile of 'default'"


def added(**options):
    hole = {"listeners": {"devices": TLS}, **on("devices", **options)}
    return Case(ADDED, hole, NAMED_DEFAULT, COMPLETING)


def slip(lines, cure):
    text = f"acl:{len(lines.splitlines())}: the line would have no effect: {cure}"
    return Case(text, PROTECTED | {"acl": lines})


def doubt(lines, cure, *corrected):
    """The last line is doubtful, and the comment that confirms it is always a cure."""
    before, _, last = lines.rpartition("\n")
    cures = [{"acl": text} for text in (*corrected, f"{before}\n# as written\n{last}")]
    return Case(f"acl:{len(lines.splitlines())}: {cure}", PROTECTED | {"acl": lines}, cures)


CRL = {"crl_file": "ca.crl"}
ALL = "pattern readwrite #\n"
CASES = {
    "added listener, login": added(**LOGIN),
    "added listener, certificate": added(require_certificate=True, allow_anonymous=True),
    "added listener, ACL": added(**ACL, allow_anonymous=True),
    "added listener, guests": Case(
        ADDED,
        {"listeners": {"devices": TLS}, "plugins": ANONYMOUS, **on("devices", **MTLS)},
        [on("devices", LOGIN, **MTLS) | NAMED_DEFAULT[0]],
        COMPLETING,
    ),
    "WebSocket": Case(WEB_PAGE, {"listeners": WEB}, [on("web", allow_anonymous=True)], COMPLETING),
    "WebSocket, bare plugin": Case(
        WEB_PAGE,
        {"listeners": WEB, "plugins": BARE},
        [on("web", **LOGIN), on("web", allow_anonymous=True), {"plugins": ANONYMOUS}],
    ),
    "forgotten listener": Case(
        "listener 'devices' would admit anybody, unlike your others",
        {"listeners": {"default": TCP, "devices": TCP}, "plugins": BARE, **on("default", **LOGIN)},
        [
            {"access": LOGIN},
            {"access": {"listeners": {"default": LOGIN, "devices": {"allow_anonymous": True}}}},
            on("devices", **LOGIN),
            on("devices", LOGIN, password_file=False),
        ],
    ),
    "users, no login": Case(
        CLAIMS, {"access": ACL, "acl": FOR_USERS}, [*NAME_CURES, own(Method)], COMPLETING
    ),
    "users, guests": Case(
        CLAIMS, {"access": ACL, "acl": FOR_USERS, "plugins": ANONYMOUS}, NAME_CURES
    ),
    "%u, names without passwords": Case(
        CLAIMS,
        {
            "access": ACL,
            "acl": "pattern a/%u",
            "plugins": {ANONYMOUS_PLUGIN: {"allow_anonymous": False}},
        },
        NAME_CURES,
    ),
    "users of amqtt's ACL": Case(
        f"TopicAccessControlListPlugin {CLAIMS}",
        {"plugins": BARE | {ACL_PLUGIN: FOR_SENSORS}},
        [on("default", **LOGIN), on("default", allow_anonymous=True)],
    ),
    "no publish_acl": Case(
        "publish_acl of TopicAccessControlListPlugin is missing or empty",
        {"plugins": FILE_AUTH | {ACL_PLUGIN: {"acl": {"sensor": ["a"]}}}},
        [{"plugins": FILE_AUTH | {ACL_PLUGIN: FOR_SENSORS}}, {"access": ACL}],
    ),
    "%c": Case(
        CHOOSES,
        PROTECTED | {"acl": BY_ID},
        [
            {"acl": "pattern write doors/%u/%c\npattern write $SYS/broker/connection/%c/state"},
            on("default", LOGIN | ACL, client_ids=OWN_ID),
            on("default", LOGIN | ACL, client_ids=ANY_ID),
        ],
    ),
    "%c, events": Case(CHOOSES, PROTECTED | {"acl": "pattern read $events/connected/%c"}),
    "%c, guests beside a login": Case(
        CHOOSES,
        {
            "listeners": {"default": TCP, "devices": TCP},
            "plugins": ANONYMOUS,
            "acl": BY_ID,
            **on("devices", ACL, **LOGIN, client_ids=OWN_ID),
        },
        [on("devices", ACL | {"client_ids": ANY_ID}, **LOGIN, client_ids=OWN_ID)],
    ),
    "invisible character": slip("topic a\npattern deny a/b\u200b", "retype it"),
    "comment": slip("topic a\nuser alice # intern", "put the comment on a line of its own"),
    "quotes": slip('topic a\npattern deny "a/b"', "remove the quotes"),
    "star": doubt(ALL + "pattern deny a/*", r"\* is no wildcard", ALL + "pattern deny a/#"),
    "two filters": doubt(ALL + "pattern deny a/x b/y", "the rest of the line is one topic filter"),
    "deny read": doubt(ALL + "pattern deny read a/#", "`deny` covers reading and writing"),
    "read deny": doubt(ALL + "pattern read deny a/#", "`deny` covers reading and writing"),
    "pattern deny for one user": doubt(
        "user alice\ntopic a/#\npattern deny a/b",
        "`pattern deny` does not limit what a `topic` line allows",
        "user alice\ntopic a/#\ntopic deny a/b",
    ),
    "comma": doubt(ALL + "pattern deny a/x,", "the rest of the line is one topic filter"),
    "variable": doubt(ALL + "pattern deny a/${username}", "only %u and %c are replaced"),
    "colon": doubt(ALL + "user alice:", "the rest of the line is one name", ALL + "user alice"),
    "pattern for one user": doubt(
        "user alice\npattern #",
        "a `pattern` line applies to every user",
        "user alice\ntopic #",
        "pattern #\nuser alice",
    ),
    "denial for guests": Case(
        "the ACL file acl has a `topic deny` line above its first `user` line",
        PROTECTED | {"acl": "topic deny a/#\n" + ALL},
        [
            {"acl": "pattern deny a/#\n" + ALL},
            {"acl": "topic deny #\n" + ALL},
            {"acl": ALL + "user alice\ntopic deny a/#"},
            {"acl": "# as written\ntopic deny a/#\n" + ALL},
            on("default", LOGIN | ACL, allow_anonymous=True),
        ],
    ),
    "CA without a login": Case(
        "listener 'default' has a CA, but would admit anybody",
        {"listeners": {"default": TLS}, "plugins": BARE},
        [
            on("default", require_certificate=True),
            on("default", **LOGIN),
            on("default", allow_anonymous=True),
        ],
    ),
    "empty file of amqtt": Case(
        "the password_file of FileAuthPlugin is empty",
        {"plugins": {name: {"password_file": ""} for name in FILE_AUTH}},
        [{"plugins": FILE_AUTH}],
    ),
    "null": Case(
        "acl_file is empty; it must be text: give the option a value, or remove its line",
        {"access": LOGIN | {"acl_file": None}},
        [{"access": LOGIN}],
        FROM_A_FILE,
    ),
    "empty file": Case(
        "access.password_file is empty", {"access": {"password_file": ""}}, [{"access": LOGIN}]
    ),
    "empty exemption": Case(
        "access.listeners.default.acl_file is empty.*write false",
        on("default", LOGIN | ACL, acl_file=""),
        [on("default", LOGIN | ACL, acl_file=False), PROTECTED],
    ),
    "empty bind": Case(
        "listener 'default' has an empty bind",
        {"listeners": {"default": {"bind": ""}}},
        [{"listeners": {"default": TCP}}],
        (SCRIPT, AMQTT),
    ),
    "empty key": Case("has an empty secret_key", jwt(""), [jwt("k" * 32)]),
    "reference": Case(PLAIN_TEXT, jwt("${KEY}"), [{"options": {"expand_env": False}}]),
    "reference in a file": Case(
        PLAIN_TEXT,
        {"access": {"password_file": "${FILE:-passwd}"}},
        [{"options": {"expand_env": True}}],
        FROM_A_FILE,
    ),
    "GET": Case(
        "UserAuthHttpPlugin would send GET.*`request_method: post`",
        http(),
        [http(request_method="post"), http(request_method="get")],
        COMPLETING,
    ),
    "GET, enum": Case("would send GET.*RequestMethod.POST", http(), [], (AMQTT,)),
    "login, base class": Case(r"authenticate\(\) is never called", own(LoginOnPlainBase)),
    "topics, base class": Case(
        r"topic_filtering\(\) is never called", own(TopicsOnLoginBase), [own(Both)]
    ),
    "login, method name": Case("does not define authenticate", own(MisspelledLogin)),
    "topics, method name": Case("does not define topic_filtering", own(MisspelledTopics)),
    "ban list beside a method": Case(
        UNDECLARED, own(Method, Bans), [own(Method, DeclaredBans), own(Method, DeclaredLogin)]
    ),
    "ban list on a forgotten listener": Case(
        UNDECLARED,
        {"listeners": {"default": TCP, "devices": TCP}, **on("devices", **LOGIN), **own(Bans)},
        [
            own(DeclaredBans) | {"access": LOGIN},
            own(DeclaredLogin),
            {"access": LOGIN},
            {"access": {}},
        ],
    ),
    "ban list beside guests": Case(
        FOR_GUESTS,
        {"access": LOGIN | GUESTS, **own(Bans)},
        [own(DeclaredBans), own(DeclaredLogin), {"access": LOGIN}],
    ),
    "only a ban list beside guests": Case(
        FOR_GUESTS, {"access": GUESTS, **own(Bans)}, [own(DeclaredBans), own(DeclaredLogin)]
    ),
    "ban list beside certificates": Case(
        UNDECLARED,
        {"listeners": {"default": TLS}, **on("default", **MTLS), **own(Bans)},
        [own(DeclaredBans), own(DeclaredLogin)],
    ),
    "ban list beside a login plugin": Case(
        UNDECLARED, own(DeclaredLogin, Bans), [own(DeclaredLogin, DeclaredBans)]
    ),
    "ban list beside amqtt's JWT plugin": Case(
        UNDECLARED,
        beside(jwt("k" * 32), Bans),
        [beside(jwt("k" * 32), DeclaredBans), beside(jwt("k" * 32), DeclaredLogin)],
    ),
    "WebSocket, ban list": Case(
        WEB_PAGE,
        {"listeners": WEB, **beside({"plugins": BARE}, DeclaredBans)},
        [on("web", **LOGIN), on("web", allow_anonymous=True)],
    ),
    "users of amqtt's ACL, ban list": Case(
        f"TopicAccessControlListPlugin {CLAIMS}",
        beside({"plugins": BARE | {ACL_PLUGIN: FOR_SENSORS}}, DeclaredBans),
        [on("default", **LOGIN), on("default", allow_anonymous=True)],
    ),
    "denial for guests, ban list": Case(
        "has a `topic deny` line above its first `user` line",
        PROTECTED | own(DeclaredBans) | {"acl": "topic deny a/#\n" + ALL},
        [{"acl": "pattern deny a/#\n" + ALL}, on("default", LOGIN | ACL, allow_anonymous=True)],
    ),
    "ban list in place of a login": Case(
        UNDECLARED,
        {"access": ACL, "acl": FOR_USERS, **own(Bans)},
        [own(DeclaredBans) | PROTECTED, own(DeclaredLogin), PROTECTED],
    ),
    "ban list, inherited": Case("may be a login or a ban list", own(Method, BansOfALogin)),
    "ban list, declared as text": Case("may be a login or a ban list", own(Method, BansWithText)),
    "certfile": Case(
        "listener 'default' has a certfile and a keyfile, but would serve plain text",
        {"listeners": {"default": CERTFILE}, "access": LOGIN},
        [{"listeners": {"default": CERTFILE | {"ssl": True}}}],
    ),
    "certfile, on purpose": Case(
        "plain text.*`ssl: false`",
        {"listeners": {"default": CERTFILE}, "access": LOGIN},
        [{"listeners": {"default": CERTFILE | {"ssl": False}}}],
        STATED,
    ),
    "CRL": Case(
        "ca.crl would revoke nothing",
        {"listeners": {"default": TLS}, **on("default", LOGIN, crl_file="ca.crl")},
        [on("default", LOGIN, crl_file="ca.crl", require_certificate=True)],
    ),
    "amqtt's crlfile": Case(
        "has amqtt's crlfile, .*`crl_file`",
        default(REQUIRED, crlfile="ca.crl", crl_check="leaf"),
        [default(REQUIRED) | on("default", LOGIN, crl_file="ca.crl")],
    ),
    "amqtt's crlpath": Case("has amqtt's crlpath, .*`crl_file`", default(REQUIRED, crlpath=".")),
    "amqtt's crl_check": Case(
        "has a crl_check, which refuses every certificate",
        default(REQUIRED, crl_check="leaf"),
        [default(REQUIRED), on("default", LOGIN, crl_file="ca.crl")],
    ),
    "client_cert without TLS": Case(
        NO_TLS, default(TCP, client_cert="required", cafile="ca.crt"), [default(REQUIRED)]
    ),
    "client_cert without TLS, inherited": Case(
        NO_TLS,
        {"listeners": {"default": {"bind": None, "client_cert": "required"}, "devices": TCP}},
        [{"listeners": {"default": REQUIRED, "local": TCP | {"ssl": False}}, "access": LOGIN}],
        STATED,
    ),
    "client_cert without TLS, which a TLS listener inherits": Case(
        f"{NO_TLS}.* move client_cert to each listener that needs it",
        {
            "listeners": {"default": TCP | {"client_cert": "required"}, "devices": TLS},
            "access": LOGIN,
        },
        [{"listeners": {"default": TCP, "devices": REQUIRED}, "access": LOGIN}],
        STATED,
    ),
    "client_cert without a CA": Case(
        "`client_cert: required`, but no CA",
        default(CERTFILE, ssl=True, client_cert="required"),
        [default(REQUIRED), default(CERTFILE, ssl=True, client_cert="required", capath=".")],
    ),
    "no common TLS version": Case(
        "`max_tls_version: TLSv1_2` and `min_tls_version: 1.3`",
        default(TLS, max_tls_version="TLSv1_2") | on("default", LOGIN, min_tls_version="1.3"),
        [{"access": LOGIN}, {"listeners": {"default": TLS}}],
    ),
    "inherited CA": Case(
        OWN_CA, partners() | on("partners", LOGIN, **MTLS), [partners(cafile="ca.crt")]
    ),
    "inherited CA, null": Case(
        f"{OWN_CA}.*`cafile: null`",
        partners() | on("partners", LOGIN, **MTLS),
        [partners(cafile=None)],
        STATED,
    ),
}
