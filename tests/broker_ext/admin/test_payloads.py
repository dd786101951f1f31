"""The payloads of retained and queued messages, for callers with the token."""

import asyncio
from base64 import b64decode
from functools import partial

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker_ext.admin import messages
from tests.broker_ext.access.deployment import deployed
from tests.broker_ext.admin.http_api import admin_listener_of, call_read_only


async def test_a_payload_needs_the_token_and_is_truncated(broker, tmp_path, monkeypatch):
    monkeypatch.setattr(messages, "PAYLOAD_BYTES_MAX", 3)
    await broker.offline_session(b"device", b"cmd/#")
    publisher = await broker.connect(b"p", clean=True)
    publisher.publish(b"state", b"on", qos=0, retain=True)
    await publisher.deliver(b"cmd/1", b"first", b"\xff\x00ab")
    async with admin_listener_of(broker, tmp_path) as operator:
        _, session = await operator.call("session", client_id="device")
        (topic,) = session["result"]["topics"]
        for name, given, missing, payload, size in (
            ("retained_show", {"topic": "state"}, {"topic": "#"}, b"on", 2),
            ("message_show", {"offset": topic["offsets"][1]}, {"offset": 3}, b"\xff\x00a", 4),
        ):
            assert (await operator.call(name, token="", **given))[0] == 401
            shown = (await operator.call(name, **given))[1]["result"]
            assert (b64decode(shown["payload"]), shown["payload_bytes"]) == (payload, size)
            assert (await operator.call(name, **missing))[0] == 404


async def test_a_read_only_caller_sees_no_payload_and_no_body_of_a_webhooks_response(tmp_path):
    async def reject(request):
        return web.Response(status=422, text="invalid: " + (await request.json())["payload"])

    async with RawTestServer(reject) as server:
        sinks = {"hook": {"type": "webhook", "filters": ["door"], "url": str(server.make_url("/"))}}
        options = {"access": {"allow_anonymous": True}, "data": str(tmp_path / "data")}
        async with (
            deployed(sinks=sinks, **options) as broker,
            admin_listener_of(broker, tmp_path) as operator,
            asyncio.timeout(20),
        ):
            await (await broker.connect(b"door")).deliver(b"door", b"pin")
            while not await broker.core.store.outbox.dead_letters(b"hook"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            for call, said in (
                (partial(call_read_only, broker), "HTTP 422"),
                (operator.call, "HTTP 422: invalid: pin"),
            ):
                _, page = await call("outbox_dead_letters", queue="hook")
                (letter,) = page["result"]["dead_letters"]
                _, shown = await call("outbox_show", message_id=letter["id"])
                assert letter["said"] == shown["result"]["said"] == said
            assert (await call_read_only(broker, "outbox_show", message_id=1, payload=True))[
                0
            ] == 401
