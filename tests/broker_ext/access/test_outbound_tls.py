"""Webhooks and bridges accept a CA of mosquitto-tls(7), and each failure of TLS has a reason."""

import asyncio
import ssl
from contextlib import asynccontextmanager

import pytest
from aiohttp import web
from amqtt.contrib.http import RequestMethod

from tests.broker_ext.access.deployment import deployed
from tests.broker_ext.access.tls import by_openssl, lenient, listening
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = pytest.mark.thorough

TRUST = {"ca_file": "ca.crt"}
UNKNOWN_ISSUER = "TLS failed: unable to get local issuer certificate"


@pytest.fixture(autouse=True)
def _private_ca(_in_its_folder):
    by_openssl("ca")
    by_openssl("server", "ca")


@asynccontextmanager
async def https_server(receive):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("server.crt", "server.key")
    runner = web.ServerRunner(web.Server(receive))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=tls).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


def gateway(**options):
    return deployed(access={"allow_anonymous": True}, **{"data": "gateway"} | options)


def as_sink(port):
    sink = {"type": "bridge", "filters": ["t"], "host": "localhost", "port": port, "tls": TRUST}
    return {"sinks": {"up": sink}}


def as_bridge(port):
    bridge = {"addresses": [f"mqtts://localhost:{port}"], "topics": [{"pattern": "t"}]}
    return {"bridges": {"up": bridge | {"tls": TRUST}}}


@pytest.mark.parametrize("options_for", [as_sink, as_bridge])
async def test_a_bridge_connects(options_for):
    async with listening() as remote, gateway(**options_for(remote.port())) as local:
        backend = await remote.login(None, tls=lenient())
        await backend.subscribe(b"t")
        await (await local.login(None)).deliver(b"t", b"reading")
        assert await backend.payloads(1) == [b"reading"]


async def test_a_webhook_is_called():
    bodies = asyncio.Queue()

    async def receive(request):
        bodies.put_nowait(await request.read())
        return web.Response()

    async with https_server(receive) as port:
        url = f"https://localhost:{port}/"
        hook = {"type": "webhook", "filters": ["t"], "url": url, "tls": TRUST}
        async with gateway(sinks={"hook": hook}) as local:
            await (await local.login(None)).deliver(b"t", b"reading")
            assert b"reading" in await asyncio.wait_for(bodies.get(), REPLY_TIMEOUT_S)


async def test_the_http_login_logs_the_reason_of_openssl(caplog):
    async with https_server(web.Response) as port:
        server = {"host": "localhost", "port": port, "with_tls": True, "user_uri": "/"}
        options = server | {"request_method": RequestMethod.POST}
        async with deployed(plugins={"amqtt.contrib.http.UserAuthHttpPlugin": options}) as broker:
            assert not await broker.admits(b"alice")
    assert f"the access server fails ({UNKNOWN_ISSUER})" in caplog.text


async def test_the_key_server_of_tokens_logs_the_reason_of_openssl(caplog):
    async with https_server(web.Response) as port:
        jwt = {"issuer": "issuer", "audience": "mqtt", "jwks_url": f"https://localhost:{port}/"}
        async with deployed(access={"jwt": jwt}):
            await until(lambda: f"{UNKNOWN_ISSUER}; see ca_file" in caplog.text)
