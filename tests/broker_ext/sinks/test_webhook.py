"""The HTTP side of a webhook, without a broker: requests, signatures and kinds of failure.

UNAVAILABLE means that the endpoint cannot have processed the message. INDETERMINATE means that the
endpoint may have processed it.
"""

import asyncio
import base64
import gzip
import hashlib
import hmac
import json
import socket
import ssl
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from broker_ext.sinks.send_result import SendResult
from broker_ext.sinks.webhook import (
    failure_of,
    json_body,
    retry_after_ms,
    sign,
    signing_key,
)
from broker_ext.wire import Properties
from broker_ext.wire.properties import Property, encode_properties
from storage.api import RETAINED
from storage.api.outbox import Failure
from tests.broker_ext.sinks.receiver import Answer, Receiver, Request, answering
from tests.broker_ext.sinks.webhooks import NOW_MS, outgoing, webhook
from tests.support.certificates import self_signed
from tests.support.clock import ManualClock
from tests.support.garbage import collector_off, count_new_buffers

PUBLISH = 3


def properties(*pairs: tuple[int, Any]) -> bytes:
    encoded = encode_properties(Properties(pairs), PUBLISH)
    return encoded[1:]  # without the length, which is one byte here


@pytest.mark.parametrize(
    ("status", "failure"),
    [
        *((status, Failure.NONE) for status in (200, 201, 202, 204, 299)),
        *((status, Failure.UNAVAILABLE) for status in (300, 301, 302, 307, 308, 304)),
        *((status, Failure.UNAVAILABLE) for status in (401, 403, 404, 405, 407, 410)),
        *((status, Failure.REJECTED) for status in (400, 409, 413, 415, 422, 499)),
        (408, Failure.INDETERMINATE),
        (425, Failure.INDETERMINATE),
        (429, Failure.THROTTLED),
        *((status, Failure.INDETERMINATE) for status in (500, 501, 502, 503, 504, 599)),
    ],
)
async def test_each_http_status_maps_to_a_kind_of_failure(status: int, failure: Failure) -> None:
    assert failure_of(status) is failure
    if status in {304, 204}:
        return
    async with (
        answering(Answer(status, {"location": "/elsewhere"}, b"a text")) as receiver,
        webhook(receiver.url) as sender,
    ):
        sent = await sender.send(outgoing())
    assert sent.failure is failure
    assert len(receiver.requests) == 1, "a redirect was followed"
    assert "a text" not in sent.detail
    if failure:
        assert sent.detail == f"HTTP {status}"


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (None, 0),
        ("", 0),
        ("7", 7_000),
        (" 7 ", 7_000),
        ("0", 0),
        ("-1", 0),
        ("7.5", 0),
        ("soon", 0),
        ("٣", 0),
        ("86400", 86_400_000),
        ("86401", 86_400_000),
        ("9" * 40, 86_400_000),
        ("Tue, 14 Nov 2023 22:13:00 GMT", 0),
        ("Tue, 14 Nov 2023 22:13:27 GMT", 7_000),
        ("Tuesday, 14-Nov-23 22:13:27 GMT", 7_000),
        ("Tue, 14 Nov 2023 22:13:27 -0000", 7_000),
        ("Tue, 14 Nov 2023 23:13:27 +0100", 7_000),
        ("Tue, 99 Nov 2023 22:13:27 GMT", 0),
        ("Tue, 14 Nov 99999999 22:13:27 GMT", 0),
    ],
)
def test_retry_after_is_seconds_or_a_date(value: str | None, expected: int) -> None:
    assert retry_after_ms(value, NOW_MS) == expected


@pytest.mark.parametrize("status", [429, 503, 408])
async def test_retry_after_sets_the_retry_time_of_the_result(status: int) -> None:
    async with (
        answering(Answer(status, {"retry-after": "9"})) as receiver,
        webhook(receiver.url) as sender,
    ):
        assert (await sender.send(outgoing())).retry_at_ms == NOW_MS + 9_000


@pytest.mark.parametrize("ms", [3_600_000, -3_600_000])
async def test_timestamps_and_retry_after_dates_use_the_corrected_wall_clock(ms: int) -> None:
    """The wall clock was wrong when the broker started, and was set right since."""
    clock = ManualClock(NOW_MS - ms)
    clock.set_right(ms=ms)
    later = {"retry-after": "Tue, 14 Nov 2023 22:13:27 GMT"}
    async with (
        answering(Answer(503, later)) as receiver,
        webhook(receiver.url, clock=clock) as sender,
    ):
        assert (await sender.send(outgoing())).retry_at_ms == clock.now_ms() + 7_000
        told = receiver.requests[0].headers["webhook-timestamp"]
    assert told == str(NOW_MS // 1000)
    assert clock.now_ms() == NOW_MS - ms, "no deadline has moved"


async def test_a_request_has_the_expected_headers_and_json_body() -> None:
    message = outgoing("grün".encode(), topic="alerts/küche 1".encode(), attempt=3, flags=RETAINED)
    async with answering() as receiver:
        async with webhook(receiver.url, headers={"X-Site": "north"}) as sender:
            assert await sender.send(message) == SendResult()
        request = receiver.requests[0]
    expected = {
        "content-type": "application/json",
        "webhook-id": "gen-7",
        "webhook-timestamp": str(NOW_MS // 1000),
        "idempotency-key": "gen-7",
        "amqtt-message-id": "17",
        "amqtt-sequence": "12",
        "amqtt-attempt": "3",
        "amqtt-topic": "alerts/k%C3%BCche%201",
        "amqtt-qos": "1",
        "amqtt-retain": "1",
        "x-site": "north",
        "user-agent": "amqtt-durable",
    }
    assert request.headers.items() >= expected.items()
    assert "webhook-signature" not in request.headers
    assert json.loads(request.body) == {
        "id": "gen-7",
        "topic": "alerts/küche 1",
        "payload": "grün",
        "encoding": "utf-8",
        "qos": 1,
        "retain": True,
        "time_ms": NOW_MS - 5,
    }


def test_the_json_body_has_properties_and_base64_for_binary_payloads() -> None:
    raw = properties(
        (Property.CONTENT_TYPE, b"application/cbor"),
        (Property.RESPONSE_TOPIC, b"r/1"),
        (Property.CORRELATION_DATA, b"\xff\x00"),
        (Property.USER_PROPERTY, (b"k", b"1")),
        (Property.USER_PROPERTY, (b"k", b"2")),
    )
    told = json.loads(json_body(outgoing(b"\xff\xfe", properties=raw)))
    assert told["encoding"] == "base64"
    assert base64.b64decode(told["payload"]) == b"\xff\xfe"
    assert told["content_type"] == "application/cbor"
    assert told["response_topic"] == "r/1"
    assert base64.b64decode(told["correlation_data"]) == b"\xff\x00"
    assert told["user_properties"] == [["k", "1"], ["k", "2"]]
    assert json.loads(json_body(outgoing(properties=b"\xff\xff")))["payload"] == "hot"


@pytest.mark.parametrize(
    ("content_type", "expected"),
    [
        (b"image/png", "image/png"),
        ("töxt".encode(), "application/octet-stream"),
        (b"a\r\nx: y", "application/octet-stream"),
        (None, "application/octet-stream"),
    ],
)
async def test_a_raw_body_is_the_payload(content_type: bytes | None, expected: str) -> None:
    raw = properties((Property.CONTENT_TYPE, content_type)) if content_type is not None else b""
    async with answering() as receiver, webhook(receiver.url, body="raw") as sender:
        for payload in (b"\x00\xff" * 500, b""):
            assert await sender.send(outgoing(payload, properties=raw)) == SendResult()
            assert receiver.requests[-1].body == payload
            assert receiver.requests[-1].headers["content-type"] == expected


@pytest.mark.parametrize("name", ["Content-Type", "content-type"])
@pytest.mark.parametrize("raw", [b"", properties((Property.CONTENT_TYPE, b"text/plain"))])
async def test_a_configured_content_type_replaces_the_default(name: str, raw: bytes) -> None:
    options = {"body": "raw", "headers": {name: "application/json"}}
    async with answering() as receiver, webhook(receiver.url, **options) as sender:
        await sender.send(outgoing(b"{}", properties=raw))
    assert receiver.requests[0].headers["content-type"] == "application/json"


@pytest.mark.parametrize(("breaks", "failure"), [(1, Failure.NONE), (3, Failure.INDETERMINATE)])
async def test_a_request_whose_reused_connection_breaks_is_repeated_once(
    breaks: int, failure: Failure
) -> None:
    async with (
        answering(Answer(), *[Answer(0)] * breaks) as receiver,
        webhook(receiver.url, body="raw") as sender,
    ):
        await sender.send(outgoing(b"first"))
        assert (await sender.send(outgoing(b"second"))).failure is failure
    assert [request.body for request in receiver.requests] == [b"first", b"second", b"second"]


async def test_a_request_that_ends_the_server_may_have_arrived() -> None:
    async def answer_once_and_end(
        reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        await reader.readuntil(b"first")
        writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        await reader.readuntil(b"second")
        server.close()
        writer.close()

    server = await asyncio.start_server(answer_once_and_end, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    async with server, webhook(url, body="raw") as sender:
        assert await sender.send(outgoing(b"first")) == SendResult()
        assert (await sender.send(outgoing(b"second"))).failure is Failure.INDETERMINATE


async def test_a_request_is_signed_by_every_secret(tmp_path: Path) -> None:
    """The test computes the signatures itself, as Standard Webhooks specifies."""
    key = b"0123456789abcdef0123456789abcdef"
    secrets = tmp_path / "secrets"
    secrets.write_bytes(b"the first secret\nwhsec_" + base64.b64encode(key) + b"\n")
    async with (
        answering() as receiver,
        webhook(receiver.url, secret_file=str(secrets)) as sender,
    ):
        assert await sender.send(outgoing()) == SendResult()
    headers, body = receiver.requests[0].headers, receiver.requests[0].body
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    expected = [
        "v1," + base64.b64encode(hmac.new(k, signed, hashlib.sha256).digest()).decode()
        for k in (b"the first secret", key)
    ]
    assert headers["webhook-signature"].split(" ") == expected


def test_the_standard_webhooks_example_is_reproduced_and_bad_keys_are_refused() -> None:
    key = signing_key(b"whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")
    assert (
        sign([key], "msg_p5jXN8AQM9LWM0D4loKWxJek", 1614265330, b'{"test": 2432232314}')
        == "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
    )
    with pytest.raises(ValueError, match="base64"):
        signing_key(b"whsec_???")
    for short in (b"0123456789abcde", b"whsec_MfKQ"):
        with pytest.raises(ValueError, match="at least 16 bytes"):
            signing_key(short)


async def test_a_missing_or_invalid_secret_file_is_refused_at_the_start(tmp_path: Path) -> None:
    for options in (
        {"secret_file": str(tmp_path / "none")},
        {"header_files": {"Authorization": str(tmp_path / "none")}},
    ):
        with pytest.raises(ValueError, match="none: No such file"):
            async with webhook("http://127.0.0.1:1/", **options):
                pass
    (tmp_path / "bad").write_bytes(b"a\r\nb: c\r\n")
    with pytest.raises(ValueError, match="Authorization"):
        async with webhook(
            "http://127.0.0.1:1/", header_files={"Authorization": str(tmp_path / "bad")}
        ):
            pass


async def test_a_header_from_a_file_is_sent_as_it_was_read_last(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_bytes(b"Bearer abc\n")
    async with (
        answering() as receiver,
        webhook(receiver.url, header_files={"Authorization": str(token)}) as sender,
    ):
        await sender.send(outgoing())
        token.write_bytes(b"Bearer def\n")
        sender.read_files()
        await sender.send(outgoing())
        token.unlink()
        with pytest.raises(ValueError, match="token: No such file"):
            sender.read_files()
        await sender.send(outgoing())
    told = [request.headers["authorization"] for request in receiver.requests]
    assert told == ["Bearer abc", "Bearer def", "Bearer def"]


async def test_a_failed_connection_is_unavailable() -> None:
    async with answering() as receiver:
        pass
    async with webhook(receiver.url) as sender:
        sent = await sender.send(outgoing())
        assert (sent.failure, sent.detail) == (Failure.UNAVAILABLE, "no connection")


async def test_an_unknown_host_name_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    async def resolve(_resolver, host, *_arguments, **_options):
        asked.append(host)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr("aiohttp.resolver.DefaultResolver.resolve", resolve)
    async with webhook("http://name.invalid/") as sender:
        sent = await sender.send(outgoing())
    assert sent.failure is Failure.UNAVAILABLE
    assert asked == ["name.invalid"]


async def test_a_peer_that_does_not_speak_tls_is_unavailable() -> None:
    async with (
        answering() as receiver,
        webhook(receiver.url.replace("http:", "https:")) as sender,
    ):
        sent = await sender.send(outgoing())
    assert sent.failure is Failure.UNAVAILABLE
    assert receiver.requests == []


async def test_a_host_that_does_not_answer_is_unavailable() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server, ExitStack() as others:
        for _ in range(3):  # so that the server's queue is full
            other = others.enter_context(socket.socket())
            other.setblocking(False)
            other.connect_ex(server.getsockname())
        url = f"http://127.0.0.1:{server.getsockname()[1]}/"
        async with webhook(url, timeout=0.4) as sender:
            sent = await sender.send(outgoing())
    assert (sent.failure, sent.detail) == (Failure.UNAVAILABLE, "timed out")


async def test_a_timeout_after_the_connection_is_accepted_is_indeterminate() -> None:
    async def silent(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await gone.wait()
        writer.close()

    gone = asyncio.Event()
    server = await asyncio.start_server(silent, "127.0.0.1", 0)
    async with server:
        port = server.sockets[0].getsockname()[1]
        async with webhook(f"http://127.0.0.1:{port}/", timeout=0.2) as sender:
            sent = await sender.send(outgoing())
            assert (sent.failure, sent.detail) == (Failure.INDETERMINATE, "timed out")
        gone.set()


async def test_a_connection_that_breaks_after_the_request_is_indeterminate() -> None:
    async with answering(Answer(0)) as receiver, webhook(receiver.url) as sender:
        sent = await sender.send(outgoing())
        assert (sent.failure, sent.detail) == (Failure.INDETERMINATE, "the connection broke")
        assert await sender.send(outgoing()) == SendResult()


async def test_a_stalled_response_is_indeterminate() -> None:
    gate = asyncio.Event()
    async with (
        answering(Answer(stall=gate)) as receiver,
        webhook(receiver.url, timeout=0.2) as sender,
    ):
        assert (await sender.send(outgoing())).failure is Failure.INDETERMINATE
        gate.set()


async def test_a_large_response_body_does_not_fail_the_delivery() -> None:
    async with (
        answering(Answer(200, body=b"x" * (8 << 20))) as receiver,
        webhook(receiver.url) as sender,
    ):
        assert await sender.send(outgoing()) == SendResult()
        assert await sender.send(outgoing()) == SendResult()


async def test_cookies_are_not_kept() -> None:
    async with (
        answering(Answer(200, {"set-cookie": "a=b"})) as receiver,
        webhook(receiver.url) as sender,
    ):
        await sender.send(outgoing())
        await sender.send(outgoing())
    assert "cookie" not in receiver.requests[1].headers


async def test_a_receiver_that_restarts_is_found_again() -> None:
    receiver = await Receiver().start()
    async with webhook(receiver.url) as sender:
        assert await sender.send(outgoing()) == SendResult()
        await receiver.stop()
        assert (await sender.send(outgoing())).failure is not Failure.NONE
        await receiver.start()
        assert await sender.send(outgoing()) == SendResult()
    await receiver.stop()


async def test_tls_is_verified_with_the_given_certificates(tmp_path: Path) -> None:
    certificate, key = self_signed(tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(certificate, key)

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=context)
    from broker_ext.config.sinks import TlsSettings  # noqa: PLC0415

    async with server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        async with webhook(url) as sender:
            sent = await sender.send(outgoing())
            assert sent.failure == Failure.UNAVAILABLE
            assert sent.detail.startswith("TLS failed: ")
        async with webhook(url, tls=TlsSettings(ca_file=str(certificate))) as sender:
            assert await sender.send(outgoing()) == SendResult()


@pytest.mark.parametrize("has_proxy", [False, True])
@pytest.mark.parametrize("body", ["json", "raw"])
async def test_an_unreachable_webhook_frees_the_message_without_the_garbage_collector(
    body: str, has_proxy: bool
) -> None:
    size = 1_000_000
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        async with webhook(url, body=body, proxy=url if has_proxy else "") as sender:
            with collector_off():
                message = outgoing(b"x" * size)
                assert (await sender.send(message)).failure is Failure.UNAVAILABLE
                assert count_new_buffers(size)
                del message
                assert count_new_buffers(size) == 0


async def test_an_unreachable_webhook_leaves_the_traceback_of_the_host_program() -> None:
    """A program that runs its event loop in ``finally`` is still handling its own exception."""

    async def send(url: str) -> SendResult:
        async with webhook(url) as sender:
            return await sender.send(outgoing())

    def host(url: str) -> None:
        try:
            raise KeyError("sensor")
        finally:
            assert asyncio.run(send(url)).failure is Failure.UNAVAILABLE

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(KeyError) as crash:
            await asyncio.to_thread(host, f"http://127.0.0.1:{closed.getsockname()[1]}")
    assert "host" in [frame.name for frame in crash.traceback]


async def test_a_long_header_does_not_hide_the_status() -> None:
    headers = {"content-security-policy": "x" * 20_000}
    async with answering(Answer(200, headers), Answer(503, headers)) as receiver:
        async with webhook(receiver.url) as sender:
            assert await sender.send(outgoing()) == SendResult()
            assert (await sender.send(outgoing())).detail == "HTTP 503"
        assert len(receiver.requests) == 2


async def test_the_reason_is_readable_if_the_endpoint_compresses_on_request() -> None:
    def reject(request: Request) -> Answer:
        if "gzip" in request.headers.get("accept-encoding", "gzip"):
            return Answer(400, {"content-encoding": "gzip"}, gzip.compress(b"unknown sensor"))
        return Answer(400, body=b"unknown sensor")

    async with answering() as receiver, webhook(receiver.url) as sender:
        receiver.decide = reject
        assert (await sender.send(outgoing())).said == b"unknown sensor"
