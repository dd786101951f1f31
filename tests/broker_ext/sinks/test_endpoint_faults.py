"""Webhooks whose endpoint, credentials or proxy are at fault, not their messages.

``answering`` runs the HTTP endpoint of a webhook. ``done`` waits until the sink has delivered a
number of messages. ``after_pauses`` advances the clock until a condition holds.
"""

import asyncio
import base64

import pytest

from broker_ext.bridges.sending import REJECTIONS_MAX
from broker_ext.config.sinks import read_secret, sinks_settings
from broker_ext.sinks.webhook import sign
from storage.api.outbox import Failure
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import after_pauses, backlog, done, message, publish, sink
from tests.broker_ext.sinks.webhooks import NOW_MS, bodies, hook, outgoing, webhook
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

PAYLOADS = [b"%d" % n for n in range(30)]


@pytest.mark.promise("P17")
@pytest.mark.parametrize("status", [301, 401, 403, 404, 410])
async def test_a_fault_of_the_endpoint_pauses_the_sink_and_costs_no_message(status, caplog):
    async with answering() as receiver, running(sinks=hook(receiver, workers=1)) as broker:
        receiver.default = Answer(status)
        began_ms = broker.clock.now_ms()
        await publish(broker, *PAYLOADS)
        await until(lambda: sink(broker).trouble)
        await after_pauses(broker, lambda: len(receiver.requests) >= 10, ms=3_600_000)
        assert (sink(broker).trouble, sink(broker).trouble_since_ms) == (f"HTTP {status}", began_ms)
        assert caplog.text.count("sink_paused") == 1
        receiver.default = Answer()
        await after_pauses(broker, lambda: not sink(broker).trouble, ms=60_000)
        await done(broker, len(PAYLOADS))
        assert bodies(receiver)[-len(PAYLOADS) :] == PAYLOADS
        assert {request.attempt for request in receiver.requests} == {1}


async def test_a_reload_tries_the_new_token_at_once(tmp_path):
    token = tmp_path / "token"
    token.write_text("expired")
    async with answering() as receiver:
        receiver.decide = lambda r: Answer(204 if r.headers["authorization"] == "fresh" else 401)
        sinks = hook(receiver, workers=1, header_files={"Authorization": str(token)})
        async with running(sinks=sinks) as broker:
            await publish(broker, *PAYLOADS)
            await until(lambda: sink(broker).trouble)
            token.write_text("fresh")
            broker.core.sinks.reload()
            await done(broker, len(PAYLOADS))


async def test_dead_letter_on_makes_a_status_the_fault_of_the_message():
    async with answering(Answer(404)) as receiver:
        options = {"type": "webhook", "filters": ["#"], "url": receiver.url}
        sinks = sinks_settings({"alerts": options | {"dead_letter_on": [404]}})
        async with running(sinks=sinks) as broker:
            await publish(broker, b"unknown device", b"known device")
            await done(broker, 1)
            await until(lambda: sink(broker).metrics.dead)
            assert broker.core.router.metrics.dropped_sink_failed == 0
            assert not sink(broker).trouble


async def test_an_endpoint_that_rejects_everything_does_not_use_up_the_backlog():
    async with answering() as receiver, running(sinks=hook(receiver, workers=1)) as broker:
        receiver.default = Answer(400)
        await publish(broker, *[b"x"] * (REJECTIONS_MAX + 50))
        await until(lambda: sink(broker).metrics.dead >= REJECTIONS_MAX)
        assert sink(broker).trouble == "every message is rejected (HTTP 400)"
        receiver.default = Answer()
        await after_pauses(broker, lambda: not sink(broker).trouble)
        await done(broker, 50)
        assert (await backlog(broker)).dead == REJECTIONS_MAX


@pytest.mark.parametrize("status", [429, 503])
async def test_a_short_retry_after_does_not_shorten_the_schedule(status):
    async with (
        answering(Answer(status, {"Retry-After": "1"})) as receiver,
        running(sinks=hook(receiver, retry=(600,))) as broker,
    ):
        await publish(broker, b"1")
        await until(lambda: sink(broker).metrics.retried)
        assert (await message(broker)).due_ms >= broker.clock.now_ms() + 540_000


@pytest.mark.parametrize(
    ("written", "sent"),
    [
        ("/a%2Fb/%7e?sp=%2Frun%2f&sig=a%2Bb%3D&to=a:b@c+d", None),
        ("/a/../b//c", None),
        ("/küche 1?full=100%", "/k%C3%BCche%201?full=100%25"),
        ("?a=1", "/?a=1"),
        ("", "/"),
    ],
)
async def test_the_url_is_sent_as_written(written, sent):
    async with answering() as receiver, webhook(f"http://127.0.0.1:{receiver.port}{written}") as to:
        await to.send(outgoing())
        assert receiver.requests[0].target == (sent or written)


async def test_requests_go_through_the_proxy_with_its_login(tmp_path):
    login = tmp_path / "login"
    login.write_text("site:p@ss:%2F\n")
    async with answering() as proxy, answering() as receiver:
        options = {"proxy": f"http://127.0.0.1:{proxy.port}", "proxy_auth_file": str(login)}
        async with webhook(f"{receiver.url}%2F", **options) as sender:
            assert not (await sender.send(outgoing())).failure
    (request,) = proxy.requests
    assert not receiver.requests
    assert request.target.endswith("/hook?token=in-the-query%2F")
    assert request.headers["host"] == f"127.0.0.1:{receiver.port}"
    assert base64.b64decode(request.headers["proxy-authorization"][6:]) == b"site:p@ss:%2F"


async def test_a_proxy_that_refuses_the_tunnel_or_is_down_costs_no_attempt():
    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 407 No\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    proxy = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server, webhook(f"https://127.0.0.1:{free_port()}/", proxy=proxy) as sender:
        refused = await sender.send(outgoing())
        server.close()
        down = await sender.send(outgoing())
    assert refused[:2] == (Failure.UNAVAILABLE, "the proxy answered HTTP 407")
    assert down[:2] == (Failure.UNAVAILABLE, "no connection to the proxy")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"proxy": "socks5://localhost:1080"}, "proxy must be http"),
        ({"proxy": "http://a:b@localhost"}, "put user:password in proxy_auth_file"),
        ({"proxy_auth_file": "login"}, "proxy_auth_file without proxy"),
        ({"dead_letter_on": [200]}, "from 300 to 599"),
    ],
)
def test_bad_options_are_named(options, error):
    given = {"type": "webhook", "filters": ["#"], "url": "http://localhost/", **options}
    with pytest.raises(ValueError, match=error):
        sinks_settings({"alerts": given})


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
async def test_secret_files_read_the_same_from_any_editor(tmp_path, encoding):
    secret, token = tmp_path / "secret", tmp_path / "token"
    secret.write_bytes(f" {'a' * 16} \r\n\r\n\ufeff{'b' * 16}\t\r\n".encode(encoding))
    token.write_bytes("\r\n Bearer abc \r\n".encode(encoding))
    files = {"secret_file": str(secret), "header_files": {"Authorization": str(token)}}
    async with answering() as receiver, webhook(receiver.url, **files) as sender:
        await sender.send(outgoing())
    (request,) = receiver.requests
    assert request.headers["authorization"] == "Bearer abc"
    expected = sign([b"a" * 16, b"b" * 16], request.event_id, NOW_MS // 1000, request.body)
    assert request.headers["webhook-signature"] == expected


def test_a_binary_password_keeps_its_bytes(tmp_path):
    (tmp_path / "password").write_bytes(b" \xff\x00 \n")
    assert read_secret("password_file", str(tmp_path / "password")) == b" \xff\x00 "


async def test_the_path_of_a_header_file_need_not_be_ascii(tmp_path):
    token = tmp_path / "schlüssel"
    token.write_text("Bearer abc")
    files = {"Authorization": str(token)}
    async with answering() as receiver, webhook(receiver.url, header_files=files) as sender:
        await sender.send(outgoing())
    assert receiver.requests[0].headers["authorization"] == "Bearer abc"
