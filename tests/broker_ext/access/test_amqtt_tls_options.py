"""amqtt's own TLS options take effect, or stop the start."""

import ssl

import pytest
from amqtt.contrib.listeners import ReloadableExternalTLSListener
from amqtt.errors import BrokerError
from amqtt.plugins.base import BaseAuthPlugin

from tests.broker_ext.access.deployment import TCP, TLS, client_context, deployed, dial
from tests.broker_ext.access.tls import listening, refusal
from tests.support.amqtt_broker import ANONYMOUS

REQUIRED = TLS | {"client_cert": "required"}
BY_NAME = {f"{__name__}.ByServerName": {}}


class ByServerName(BaseAuthPlugin):
    """Admits a client that asks for localhost, and shows no certificate."""

    async def authenticate(self, *, session):
        return session.inbound_sni == "localhost" and not session.ssl_object.getpeercert()


async def test_a_required_certificate_needs_no_access_option(ca):
    async with deployed({"default": REQUIRED}, plugins=ANONYMOUS) as broker:
        assert "did not return a certificate" in await refusal(broker, client_context())
        assert await broker.admits(None, tls=ca.issue("device"))


async def test_crl_check_works_with_crl_file_also_after_a_reload(ca):
    device = ca.issue("device")
    options = {"crl_file": "ca.crl", "allow_anonymous": True}
    async with listening(REQUIRED | {"crl_check": "chain"}, **options) as broker:
        assert await broker.admits(None, tls=device)
        ca.revoke("device")
        await broker.reload()
        assert "revoked" in await refusal(broker, device)


@pytest.mark.usefixtures("ca")
@pytest.mark.parametrize(
    ("listener", "cause"),
    [
        (REQUIRED | {"crlfile": "server.key"}, "has amqtt's crlfile"),
        (TCP | {"crlfile": "ca.crl"}, "has amqtt's crlfile"),
        ({"type": "external", "client_cert": "required"}, "verify certificates in your own server"),
        (
            TCP | {"ssl": True, "ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)},
            "ssl_context",
        ),
    ],
)
async def test_an_option_without_effect_stops_the_start(listener, cause):
    with pytest.raises(BrokerError, match=cause):
        await listening(listener).__aenter__()


async def test_a_proxy_may_verify_a_required_certificate():
    proxied = {"proxy_from": ["127.0.0.1"], "require_certificate": True, "user_from": "cn"}
    async with listening(TCP | {"client_cert": "required"}, **proxied) as broker:
        assert broker.port()


async def test_a_plugin_sees_the_server_name_and_no_unwanted_certificate(ca):
    async with deployed({"default": TLS | {"client_cert": "none"}}, plugins=BY_NAME) as broker:
        assert await broker.admits(b"device", tls=ca.issue("device"))


@pytest.mark.usefixtures("ca")
async def test_the_highest_version_applies():
    async with listening(TLS | {"max_tls_version": "TLSv1_2"}) as broker:
        assert await broker.admits(None, tls=client_context())
        newer = client_context()
        newer.minimum_version = ssl.TLSVersion.TLSv1_3
        assert "unsupported protocol" in await refusal(broker, newer)


@pytest.mark.usefixtures("ca")
async def test_amqtts_reloadable_listener_hands_over_its_clients():
    def make_context():
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain("server.crt", "server.key")
        return context

    async with (
        deployed({"default": {"type": "external"}}, {"allow_anonymous": True}) as host,
        ReloadableExternalTLSListener(
            broker=host.broker,
            listener_name="default",
            host="127.0.0.1",
            port=0,
            ssl_context_factory=make_context,
        ) as listener,
    ):
        client = await dial(listener.actual_port, client_context())
        host.clients.append(client)
        assert (await client.connect(client_id=b"device")).reason == 0
