"""The one-way bridge sink, which forwards messages from the outbox to a remote MQTT broker.

`remote.decide` gives the fake remote broker's reaction to each PUBLISH: a reason code, "drop" to
disconnect, or "keep" to withhold the acknowledgement.

`done` waits until the sink has delivered a number of messages. `drained` waits for pending commits.
"""

import asyncio
import logging
import ssl
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from broker_ext.bridges.dialler import Dialler
from broker_ext.bridges.handshake import failure_of
from broker_ext.config.sinks import BridgeSettings, TlsSettings
from broker_ext.sinks import bridge as bridge_module
from broker_ext.wire import Disconnect, Properties, Publish, Reason
from broker_ext.wire.properties import Property, encode_properties
from storage.api.outbox import Failure, State
from tests.broker_ext.sinks.remote import Remote, scripted
from tests.broker_ext.sinks.steps import (
    advance,
    backlog,
    dead_letters,
    done,
    drained,
    message,
    publish,
    sink,
)
from tests.storage.harness import Backend
from tests.support.certificates import self_signed
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.waiting import until

SECRET = "hunter2-the-secret"  # noqa: S105 - must never be logged
VERSIONS = pytest.mark.parametrize("version", [4, 5])
QOS = pytest.mark.parametrize("qos", [1, 2])


@pytest.fixture(autouse=True)
def _soon(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the delay between reconnects."""
    monkeypatch.setattr(bridge_module, "BACK_OFF_S", (0.01, 0.05))


def to(remote: Remote, **options: Any) -> tuple[BridgeSettings, ...]:
    settings = {"name": "up", "filters": ("alerts/#",), "host": "127.0.0.1", "port": remote.port}
    return (BridgeSettings(**(settings | options)),)


@VERSIONS
@QOS
async def test_messages_arrive_in_order_and_are_done_when_acknowledged(
    backend: Backend, version: int, qos: int
) -> None:
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, version=version, qos=qos)) as broker,
    ):
        await publish(broker, *(b"%d" % n for n in range(300)), qos=2)
        await done(broker, 300, "up")
        assert remote.payloads() == [b"%d" % n for n in range(300)]
        assert {packet.qos for packet in remote.taken} == {qos}
        assert len(remote.connects) == 1
        assert remote.connects[0].version == version


async def test_a_message_waits_for_an_earlier_message_of_its_topic_with_another_qos() -> None:
    async with scripted() as remote, running(sinks=to(remote, qos=2)) as broker:
        remote.decide = lambda _: "keep"
        for topic, qos in [(b"alerts/a", 2), (b"alerts/b", 1), (b"alerts/a", 1)]:
            broker.core.router.publish(topic, b"x", qos)
        await remote.until(lambda r: len(r.kept) >= 2)
        await drained(broker)
        assert [one.qos for one in remote.seen] == [2, 1]
        remote.decide = lambda _: 0
        remote.answer_kept()
        await done(broker, 3, "up")


async def test_packet_identifier_in_use_counts_as_success_for_a_retransmission() -> None:
    async with scripted() as remote, running(sinks=to(remote, qos=2)) as broker:
        remote.decide = lambda _: "keep"
        await publish(broker, b"1", qos=2)
        await remote.until(lambda r: r.kept)
        remote.decide = lambda _: 0x91
        remote.cut()
        await done(broker, 1, "up")


async def test_nothing_is_done_before_it_is_acknowledged(backend: Backend) -> None:
    async with scripted() as remote, running(backend, sinks=to(remote)) as broker:
        remote.decide = lambda _: "keep"
        await publish(broker, b"1", b"2")
        await remote.until(lambda r: len(r.kept) == 2)
        assert (await backlog(broker, "up"))[1:4] == (0, 2, 0)
        remote.answer_kept()
        await done(broker, 2, "up")


@VERSIONS
@QOS
async def test_after_a_lost_connection_what_was_in_flight_comes_first_in_order(
    backend: Backend, version: int, qos: int
) -> None:
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, version=version, qos=qos, inflight=10)) as broker,
    ):
        remote.decide = lambda _: "keep"
        await publish(broker, *(b"%d" % n for n in range(30)), qos=2)
        await remote.until(lambda r: len(r.kept) == 10)
        remote.decide = lambda _: 0
        remote.seen.clear()
        remote.cut()
        await done(broker, 30, "up")
        assert [packet.payload for packet in remote.seen] == [b"%d" % n for n in range(30)]
        assert [bool(packet.dup) for packet in remote.seen] == 10 * [True] + 20 * [False]
        assert sink(broker, "up").metrics.retried == 0, "a lost connection is no attempt"


@pytest.mark.promise("P17")
async def test_qos_2_is_exactly_once_over_lost_connections(backend: Backend) -> None:
    """The connection breaks after every seventh PUBLISH, in the middle of the QoS 2 handshake."""
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, qos=2, inflight=5)) as broker,
    ):
        count = 0

        def decide(_: Publish) -> int | str:
            nonlocal count
            count += 1
            if count % 7 == 0:  # taken, and the PUBREC is lost
                asyncio.get_running_loop().call_soon(remote.cut)
            return 0

        remote.decide = decide
        await publish(broker, *(b"%d" % n for n in range(60)), qos=2)
        await done(broker, 60, "up")
        assert remote.payloads() == [b"%d" % n for n in range(60)]
        assert len(remote.connects) > 3
        assert [c.clean_start for c in remote.connects] == [True] + [False] * (
            len(remote.connects) - 1
        )


async def test_qos_2_is_exactly_once_over_a_broker_that_is_offline_for_long(
    backend: Backend,
) -> None:
    """PUBREL arrived, PUBCOMP did not; then many attempts to connect fail."""
    remote = await Remote().start()
    async with running(backend, sinks=to(remote, qos=2)) as broker:
        remote.completes = False
        await publish(broker, *(b"%d" % n for n in range(10)), qos=2)
        await remote.until(lambda r: r.uncompleted == 10)
        await remote.stop()
        bridge = sink(broker, "up").sender
        assert isinstance(bridge, bridge_module.BridgeSinkSender)
        await until(lambda: "no connection" in bridge.problem)
        await asyncio.sleep(0.3)  # some more attempts
        remote.completes = True
        await remote.start()
        await done(broker, 10, "up")
        assert remote.payloads() == [b"%d" % n for n in range(10)]
    await remote.stop()


async def test_qos_2_is_sent_again_to_a_broker_that_lost_the_session(backend: Backend) -> None:
    async with scripted() as remote, running(backend, sinks=to(remote, qos=2)) as broker:
        remote.completes = False
        await publish(broker, b"1", b"2", qos=2)
        await remote.until(lambda r: r.uncompleted == 2)
        remote.completes, remote.has_session = True, False
        remote.cut()
        await done(broker, 2, "up")
        assert remote.payloads() == [b"1", b"2", b"1", b"2"]


async def test_after_a_takeover_the_packet_ids_of_the_other_client_cost_no_message():
    async with scripted() as remote, running(sinks=to(remote, qos=2)) as broker:
        remote.decide = lambda _: "keep"
        await publish(broker, b"1", qos=2)
        await remote.until(lambda r: r.kept)
        ((peer, unread),) = remote.kept
        remote.ids.add(unread.packet_id)
        remote.decide = lambda _: 0
        peer.send(Disconnect(Reason.SESSION_TAKEN_OVER))
        await done(broker, 1, "up")
        assert remote.payloads() == [b"1"]
        remote.cut()
        await remote.until(lambda r: len(r.connects) == 3)
        assert [one.clean_start for one in remote.connects] == [True, True, False]


@pytest.mark.parametrize(("qos", "terms"), [(1, ()), (2, ((Property.MAXIMUM_QOS, 1),))])
async def test_with_qos_1_a_takeover_keeps_the_session_of_the_other_client(qos, terms):
    async with scripted() as remote:
        remote.terms = Properties(terms)
        async with running(sinks=to(remote, qos=qos)) as broker:
            remote.decide = lambda _: "keep"
            await publish(broker, b"1", qos=2)
            await remote.until(lambda r: r.kept)
            ((peer, _),) = remote.kept
            remote.decide = lambda _: 0
            peer.send(Disconnect(Reason.SESSION_TAKEN_OVER))
            await done(broker, 1, "up")
        assert remote.payloads() == [b"1"]
        assert [one.clean_start for one in remote.connects] == [True, False]


async def test_a_disconnect_without_a_takeover_repeats_no_qos_2():
    async with scripted() as remote, running(sinks=to(remote, qos=2)) as broker:
        remote.completes = False
        await publish(broker, b"1", qos=2)
        await remote.until(lambda r: r.uncompleted)
        remote.completes = True
        (peer,) = remote.peers
        peer.send(Disconnect(Reason.SERVER_SHUTTING_DOWN))
        await done(broker, 1, "up")
        assert remote.payloads() == [b"1"]


async def test_a_broker_that_restarts_gets_everything(backend: Backend) -> None:
    remote = await Remote().start()
    async with running(backend, sinks=to(remote)) as broker:
        await publish(broker, *(b"%d" % n for n in range(10)))
        await done(broker, 10, "up")
        await remote.stop()
        await publish(broker, *(b"%d" % n for n in range(10, 500)))
        assert sink(broker, "up").metrics.fed <= 500
        await remote.start()
        await done(broker, 500, "up")
        assert remote.payloads() == [b"%d" % n for n in range(500)]
    await remote.stop()


@pytest.mark.promise("P17")
async def test_nothing_is_claimed_while_there_is_no_connection(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    remote = await Remote().start()
    await remote.stop()
    async with running(backend, sinks=to(remote, outstanding=20)) as broker:
        await publish(broker, *(b"%d" % n for n in range(100)))
        await until(lambda: sink(broker, "up").metrics.fed == 20)
        await until(lambda: "sink_paused" in caplog.text)
        assert (await backlog(broker, "up"))[1:3] == (20, 0)
        await remote.start()
        await done(broker, 100, "up")
        assert {m.attempts for m in [await message(broker, n) for n in range(1, 101)]} == {1}
    told = [r.getMessage() for r in caplog.records if "sink_paused" in r.message]
    assert len(told) == 1, "once, however often it is tried"
    assert any("sink_resumed" in r.getMessage() for r in caplog.records)
    await remote.stop()


@pytest.mark.parametrize("version", [4, 5])
async def test_a_refused_bridge_tries_again_with_a_clean_start(
    backend: Backend, version: int, caplog: pytest.LogCaptureFixture
) -> None:
    refusal = 0x87 if version == 5 else 5
    async with scripted(refuse=refusal) as remote:
        remote.ids = {1, 2, 3}  # left by an earlier process, or by another client
        async with running(backend, sinks=to(remote, version=version, qos=2)) as broker:
            await publish(broker, b"1", qos=2)
            await remote.until(lambda r: len(r.connects) >= 3)
            remote.refuse = 0
            await done(broker, 1, "up")
        assert all(connect.clean_start for connect in remote.connects)
        assert remote.payloads() == [b"1"], "taken for a repetition of an old packet id"
    assert "refused: not authorized" in caplog.text.lower()


@pytest.mark.parametrize(
    ("reason", "failure"),
    [
        (0x00, Failure.NONE),
        (0x10, Failure.NONE),
        (0x80, Failure.INDETERMINATE),
        (0x83, Failure.INDETERMINATE),
        (0x87, Failure.REJECTED),
        (0x90, Failure.REJECTED),
        (0x91, Failure.INDETERMINATE),
        (0x97, Failure.THROTTLED),
        (0x99, Failure.REJECTED),
    ],
)
async def test_each_reason_code_maps_to_a_kind_of_failure(reason: int, failure: Failure) -> None:
    assert failure_of(reason) is failure


@QOS
@pytest.mark.promise("P17")
async def test_refused_messages_become_dead_letters_and_the_others_are_delivered(
    backend: Backend, qos: int
) -> None:
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, retry=(1,), qos=qos)) as broker,
    ):
        remote.decide = lambda p: {b"not allowed": 0x87, b"odd": 0x80}.get(p.payload, 0)
        await publish(broker, b"1", b"not allowed", b"odd", b"2", qos=qos)
        await done(broker, 2, "up")
        await until(lambda: sink(broker, "up").metrics.retried)
        await advance(broker, ms=1_100)
        await until(lambda: sink(broker, "up").metrics.dead == 2)
        letters = {m.failure: m.attempts for m in await dead_letters(broker, "up")}
        assert letters == {Failure.REJECTED: 1, Failure.INDETERMINATE: 2}
        assert remote.payloads() == [b"1", b"2"]


@VERSIONS
@pytest.mark.promise("P17")
async def test_a_message_that_always_causes_a_disconnect_does_not_block_the_others(
    backend: Backend, version: int
) -> None:
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, version=version, retry=(1,))) as broker,
    ):
        remote.decide = lambda p: "drop" if p.payload == b"poison" else 0
        await publish(broker, b"1", b"poison", b"2", b"3")
        await done(broker, 3, "up")
        await until(lambda: sink(broker, "up").metrics.retried == 1)
        await advance(broker, ms=1_100)
        await until(lambda: sink(broker, "up").metrics.dead == 1)
        (letter,) = await dead_letters(broker, "up")
        assert (letter.failure, letter.attempts) == (Failure.INDETERMINATE, 2)
        assert set(remote.payloads()) == {b"1", b"2", b"3"}


async def test_the_remote_receive_maximum_limits_the_messages_in_flight(backend: Backend) -> None:
    async with (
        scripted(receive_max=7) as remote,
        running(backend, sinks=to(remote, inflight=50)) as broker,
    ):
        await until(lambda: sink(broker, "up").sender.window == 7)
        remote.decide = lambda _: "keep"
        await publish(broker, *(b"%d" % n for n in range(40)))
        await remote.until(lambda r: len(r.kept) == 7)
        remote.decide = lambda _: 0
        remote.answer_kept()
        await done(broker, 40, "up")
        assert remote.most_in_flight == 7


@pytest.mark.promise("P17")
async def test_a_message_above_the_remote_packet_size_is_a_dead_letter_without_a_disconnect(
    backend: Backend,
) -> None:
    async with (
        scripted(packet_bytes_max=100) as remote,
        running(backend, sinks=to(remote)) as broker,
    ):
        await publish(broker, b"1", bytes(100), b"2")
        await done(broker, 2, "up")
        await until(lambda: sink(broker, "up").metrics.dead == 1)
        (letter,) = await dead_letters(broker, "up")
        assert letter.failure is Failure.REJECTED
        assert remote.payloads() == [b"1", b"2"]
        assert len(remote.connects) == 1


@VERSIONS
async def test_the_server_certificate_is_verified(
    backend: Backend, version: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = self_signed(tmp_path)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate, key)
    async with scripted(tls=tls) as remote:
        async with running(backend, sinks=to(remote, version=version, tls=TlsSettings())) as broker:
            await until(lambda: "no connection" in caplog.text)
            await publish(broker, *(b"%d" % n for n in range(20)))
            trusted = TlsSettings(ca_file=str(certificate))
            await broker.restart(sinks=to(remote, version=version, tls=trusted))
            await done(broker, 20, "up")
        assert remote.payloads() == [b"%d" % n for n in range(20)]


async def test_qos_retain_expiry_and_properties_are_forwarded(backend: Backend) -> None:
    pairs = (
        (Property.PAYLOAD_FORMAT_INDICATOR, 1),
        (Property.CONTENT_TYPE, b"text/plain"),
        (Property.RESPONSE_TOPIC, b"r/1"),
        (Property.CORRELATION_DATA, b"\xff"),
        (Property.USER_PROPERTY, (b"k", b"1")),
        (Property.USER_PROPERTY, (b"k", b"2")),
    )
    raw = encode_properties(Properties(pairs), 3)[1:]
    async with (
        scripted() as remote,
        running(backend, sinks=to(remote, qos=2, topic_prefix="site/")) as broker,
    ):
        expires_ms = broker.clock.now_ms() + 90_500
        topic = "alerts/küche".encode()
        await publish(broker, b"1", topic=topic, retain=True, properties=raw, expires_ms=expires_ms)
        await publish(broker, b"", qos=2)
        await done(broker, 2, "up")
        first, second = remote.taken
        assert (first.topic, first.qos, first.retain) == (b"site/" + topic, 1, True)
        assert first.properties is not None
        assert set(first.properties.pairs) == {*pairs, (Property.MESSAGE_EXPIRY_INTERVAL, 90)}
        assert (second.payload, second.qos, second.retain) == (b"", 2, False)


async def test_retain_is_left_out_where_so_configured(backend: Backend) -> None:
    async with scripted() as remote, running(backend, sinks=to(remote, retain=False)) as broker:
        await publish(broker, b"1", retain=True)
        await done(broker, 1, "up")
        assert not remote.taken[0].retain


async def test_credentials_are_sent_and_the_password_is_not_logged(
    backend: Backend, tmp_path: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    password_file = tmp_path / "password"
    password_file.write_text(SECRET + "\n")
    options = {"username": "site", "password_file": str(password_file), "client_id": "bridge-1"}
    async with scripted() as remote, running(backend, sinks=to(remote, **options)) as broker:
        await publish(broker, SECRET.encode())
        await done(broker, 1, "up")
        (connect,) = remote.connects
        assert (connect.client_id, connect.username) == (b"bridge-1", b"site")
        assert connect.password == SECRET.encode()
    assert SECRET not in caplog.text


async def test_an_unexpected_error_does_not_log_a_url_in_host(monkeypatch, caplog):
    monkeypatch.setattr(Dialler, "_dial", mock.AsyncMock(side_effect=RuntimeError("a bug")))
    async with running(sinks=to(Remote(), host=f"mqtts://site:{SECRET}@hub")):
        await until(lambda: "has failed" in caplog.text)
    assert "the connection to an invalid host" in caplog.text
    assert SECRET not in caplog.text


async def test_two_brokers_of_one_configuration_have_two_client_ids() -> None:
    async with scripted() as remote:
        async with running(sinks=to(remote)), running(sinks=to(remote)):
            await remote.until(lambda r: len(r.connects) == 2)
        first, second = (connect.client_id for connect in remote.connects)
        assert first != second
        assert first.startswith(b"amqtt-durable-up-")


async def test_messages_in_flight_at_a_stop_stay_claimed_and_are_resent_after_the_restart(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    from broker_ext.sinks import sink as sink_module  # noqa: PLC0415

    monkeypatch.setattr(sink_module, "GRACE_S", 0.05)
    async with scripted() as remote, running(backend, sinks=to(remote)) as broker:
        remote.decide = lambda _: "keep"
        await publish(broker, b"1", b"2")
        await remote.until(lambda r: len(r.kept) == 2)
        await broker.core.sinks.stop()
        await drained(broker)
        assert [(await message(broker, n)).state for n in (1, 2)] == 2 * [State.CLAIMED]
        remote.decide = lambda _: 0
        await broker.restart()
        await done(broker, 2, "up")
        assert remote.payloads() == [b"1", b"2"]


@QOS
@pytest.mark.promise("P17")
async def test_after_a_crash_what_was_in_flight_comes_first_in_order(
    backend: Backend, qos: int
) -> None:
    async with scripted() as remote, running(backend, sinks=to(remote, qos=qos)) as broker:
        remote.decide = lambda _: "keep"
        await publish(broker, *(b"%d" % n for n in range(20)), qos=2)
        await remote.until(lambda r: len(r.kept) == 20)
        await broker.crash_and_restart()
        remote.decide = lambda _: 0
        remote.cut()
        await publish(broker, *(b"%d" % n for n in range(20, 40)), qos=2)
        await done(broker, 40, "up")
        assert remote.payloads() == [b"%d" % n for n in range(40)]


async def test_a_broker_that_does_not_answer_delays_no_stop(backend: Backend) -> None:
    async with scripted() as remote:
        remote.mute = True
        async with running(backend, sinks=to(remote, timeout=30)) as broker:
            await publish(broker, b"1")
            await until(lambda: remote.peers)
            async with asyncio.timeout(20):
                await broker.core.sinks.stop()


async def test_messages_reach_a_real_broker_in_order_with_the_topic_prefix(
    backend: Backend,
) -> None:
    async with running() as upstream:
        reader = await upstream.subscriber(b"reader", (b"site/#", 2))
        settings = BridgeSettings(
            name="up",
            filters=("alerts/#",),
            host="127.0.0.1",
            port=upstream.port,
            qos=2,
            topic_prefix="site/",
        )
        async with running(backend, sinks=(settings,)) as broker:
            await publish(broker, *(b"%d" % n for n in range(200)), qos=2)
            got = await reader.publishes(200)
            assert [packet.payload for packet in got] == [b"%d" % n for n in range(200)]
            assert {packet.topic for packet in got} == {b"site/alerts/a"}
            await done(broker, 200, "up")


async def test_an_unacknowledged_message_is_resent_although_pings_are_answered() -> None:
    async with scripted() as remote, running(sinks=to(remote, keep_alive=1)) as broker:
        remote.decide = lambda packet: 0 if packet.dup else "keep"
        await publish(broker, b"1")

        def is_taken() -> bool:
            if remote.kept and sink(broker, "up").sender.is_ready:
                pass_time(broker, 1)
            return bool(remote.taken)

        await until(is_taken)
        await done(broker, 1, "up")
        assert remote.payloads() == [b"1"]
        assert not sink(broker, "up").trouble
