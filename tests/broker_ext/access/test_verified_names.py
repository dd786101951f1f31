"""A client has a user's rights only if a login has verified the name, or names are trusted.

The deployments combine a plugin of amqtt, the operator's own plugin, a way in for guests, `access`
options and a kind of ACL. The clients combine a user name, a password or token, and a certificate.
The expected result follows from what each client knows, and not from the broker's classification.
"""

from contextlib import AsyncExitStack
from itertools import product
from typing import NamedTuple

import jwt
import pytest
from amqtt.errors import BrokerError
from amqtt.plugins.base import BaseAuthPlugin
from cryptography import x509

from broker_ext.hosting.configuration import ANONYMOUS
from broker_ext.plugin.login_function import login_plugin
from tests.broker_ext.access.deployment import (
    FILE_AUTH,
    MTLS,
    TCP,
    TLS,
    client_context,
    deployed,
    may_publish,
    users,
    write,
)
from tests.broker_ext.access.tokens import FROM_FILE, pem, token
from tests.support.amqtt_broker import ACL_PLUGIN
from tests.support.cases import nightly_except

pytestmark = pytest.mark.promise("P14")

KEY = "k" * 32
SIGNER = jwt.Key.load(KEY, "HS256")


class Bans(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return session.client_id != "banned"


class DeclaredBans(Bans):
    verifies_user_name = False


class TrustsNames(Bans):
    verifies_user_name = True


class Passwords(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return None if session.password is None else session.password == "pw"  # noqa: S105


class DeclaredPasswords(Passwords):
    verifies_user_name = True


class CommonNames(BaseAuthPlugin):
    verifies_user_name = True

    async def authenticate(self, *, session):
        certificate = session.ssl_object and session.ssl_object.getpeercert()
        return certificate["subject"][0][0][1] == session.username if certificate else None


async def is_right(_user, password, _client_id):
    return password == "pw"  # noqa: S105


STOCK = {
    "none": {},
    "file": FILE_AUTH,
    "tokens": {"amqtt.contrib.jwt.UserAuthJwtPlugin": {"secret_key": KEY, "user_claim": "sub"}},
    "device ids": {"amqtt.contrib.cert.UserAuthCertPlugin": {"uri_domain": "fleet"}},
    "function": login_plugin(is_right),
}
OWN = (
    "none",
    "Bans",
    "DeclaredBans",
    "TrustsNames",
    "Passwords",
    "DeclaredPasswords",
    "CommonNames",
)
GUESTS = {"none": {}, "all": {ANONYMOUS: {}}, "named": {ANONYMOUS: {"allow_anonymous": False}}}
OPTIONS = {
    "none": {},
    "require_certificate": {"require_certificate": True},
    "allow_anonymous": {"allow_anonymous": True},
    "password_file": {"password_file": "passwd"},
    "jwt": {"jwt": FROM_FILE},
    "user_from": MTLS,
    "another listener": {},
}
RULES = {"admin": ["vault"]}
ACLS = {
    "file": ({}, {"acl_file": "acl"}),
    "plugin": ({ACL_PLUGIN: {"acl": RULES, "publish_acl": RULES}}, {}),
}


class Site(NamedTuple):
    stock: str
    own: str
    guests: str
    option: str
    acl: str

    def deployed(self):
        topic_plugin, acl_file = ACLS[self.acl]
        own = {} if self.own == "none" else {f"{__name__}.{self.own}": {}}
        listeners = {"default": TLS}
        access = {"default": {"request_certificate": True} | OPTIONS[self.option]}
        if self.option == "another listener":
            listeners["other"], access["other"] = TCP | {"ssl": False}, OPTIONS["password_file"]
        plugins = GUESTS[self.guests] | STOCK[self.stock] | own | topic_plugin
        options = {"durability": "os", "max_failed_logins": 1000, "max_connects_per_second": 1000}
        return deployed(listeners, acl_file | {"listeners": access}, plugins, **options)

    @property
    def logins(self):
        """The parts of the configuration that can verify a client of the listener."""
        return {self.stock, self.own, self.option} & PROOFS.keys()

    @property
    def trusts_names(self):
        is_open = self.option == "allow_anonymous" and not self.logins
        return is_open or self.own == "TrustsNames"


class Visitor(NamedTuple):
    """A certificate has the device's name as its common name and as its client id."""

    name: bytes | None
    secret: str | None
    certificate: str | None


def knows_password(visitor):
    return (visitor.name, visitor.secret) == (b"admin", "password")


PROOFS = {
    "file": knows_password,
    "function": knows_password,
    "password_file": knows_password,
    "Passwords": knows_password,
    "DeclaredPasswords": knows_password,
    "tokens": lambda one: (one.name, one.secret) == (b"admin", "token of the plugin"),
    "jwt": lambda one: one.secret == "token of the option",  # noqa: S105
    "user_from": lambda one: one.certificate == "admin",
    "device ids": lambda one: one.certificate == "admin" and one.name is not None,
    "CommonNames": lambda one: (one.name, one.certificate) == (b"admin", "admin"),
}
"""What a client must send, so that each login verifies the user admin."""
SECRETS = {
    "wrong": lambda: b"wrong",
    "password": lambda: b"pw",
    "token of the plugin": lambda: jwt.encode({"sub": "admin"}, SIGNER).encode(),
    "token of another user": lambda: jwt.encode({"sub": "sensor"}, SIGNER).encode(),
    "token of the option": lambda: token(sub="admin"),
}
VISITORS = [
    Visitor(name, secret, certificate)
    for name, secret in [(None, None), *product([b"admin"], [None, *SECRETS])]
    for certificate in (None, "sensor", "admin")
]


@pytest.fixture
def contexts(ca):
    """Write the access files, and return the TLS context for each certificate."""
    write("passwd", users("admin"))
    write("keys", pem("ES256"))
    write("acl", "user admin\ntopic vault\n")
    uri = x509.UniformResourceIdentifier
    return {None: client_context()} | {
        name: ca.issue(name, alternatives=[uri(f"spiffe://fleet/device/{name}")])
        for name in ("sensor", "admin")
    }


async def has_rights(broker, visitor, contexts):
    """Whether a client may publish to the topic of admin. Returns None if it cannot connect."""
    client = await broker.login(
        visitor.name,
        tls=contexts[visitor.certificate],
        password=visitor.secret and SECRETS[visitor.secret](),
        client_id=(visitor.certificate or "browser").encode(),
        clean=True,
        version=5,
    )
    if client.connack.reason:
        return None
    is_allowed = await may_publish(client, b"vault")
    await client.disconnect()
    return is_allowed


async def outcomes(site, contexts):
    """Return the outcome for each client, or None if the broker refuses to start."""
    needs_certificate = OPTIONS[site.option].get("require_certificate")
    visitors = [one for one in VISITORS if one.certificate or not needs_certificate]
    async with AsyncExitStack() as stack:
        try:
            broker = await stack.enter_async_context(site.deployed())
        except BrokerError:
            return None
        return {one: await has_rights(broker, one, contexts) for one in visitors}


async def judge(site, contexts):
    found = await outcomes(site, contexts)
    if found is None:
        assert site.own in ("Bans", "Passwords") or not site.logins, f"{site} is sound"
        return
    entitled = {one for one in found if any(PROOFS[login](one) for login in site.logins)}
    with_rights = {one for one, is_allowed in found.items() if is_allowed}
    assert site.trusts_names or with_rights <= entitled, site
    if len(site.logins) == 1:
        assert entitled <= with_rights, site


@pytest.mark.parametrize("own", ["Bans", "DeclaredBans", "CommonNames"])
async def test_a_certificate_is_no_way_around_amqtts_jwt_plugin(own, contexts):
    await judge(Site("tokens", own, "none", "require_certificate", "file"), contexts)


async def test_a_login_for_certificates_works_beside_amqtts_jwt_plugin(contexts):
    found = await outcomes(Site("tokens", "CommonNames", "none", "none", "file"), contexts)
    assert found[Visitor(b"admin", None, "admin")]
    assert found[Visitor(b"admin", "token of the plugin", None)]


async def test_a_guest_cannot_claim_a_name_on_which_a_login_has_no_opinion(contexts):
    await judge(Site("none", "DeclaredPasswords", "all", "none", "plugin"), contexts)


@pytest.mark.campaign
@pytest.mark.parametrize("own", nightly_except(["Bans", "DeclaredBans"], OWN))
@pytest.mark.parametrize("stock", nightly_except(["none", "tokens"], STOCK))
async def test_only_a_verified_or_trusted_name_has_rights(stock, own, contexts):
    for rest in product(GUESTS, OPTIONS, ACLS):
        await judge(Site(stock, own, *rest), contexts)
