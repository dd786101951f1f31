"""Resets and gaps are reported until the client has read a CONNACK, even across crashes."""

from collections.abc import Iterator

import pytest

from broker_ext.admin.sessions import sessions
from broker_ext.wire import Property
from storage.api.errors import ResumeHistoryUnavailable
from tests.storage import faults
from tests.storage.harness import BACKENDS, Backend, scratch
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    with scratch() as path:
        yield BACKENDS[request.param](path)


async def connect_without_reading(broker: Broker, client_id: bytes) -> None:
    """Send CONNECT and wait until the broker accepts it, without reading the CONNACK."""
    client = await broker.dial()
    client.send(client.connect_packet(client_id))
    await broker.turns(lambda: client_id in broker.core.registry.owners)


async def test_an_unread_reset_is_reported_again_after_a_crash(
    backend: Backend,
) -> None:
    async with running(backend, max_messages=1) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await run_retention(broker.core)
        for _ in range(3):
            await connect_without_reading(broker, b"c")
            await broker.crash_and_restart()
        await connect_without_reading(broker, b"c")  # this time it is the client that dies
        await broker.clients[-1].cut()
        client = await broker.connect(b"c")
        assert not client.connack.session_present
        await client.quiet()
        await broker.crash_and_restart()
        assert not (await broker.connect(b"c")).connack.session_present  # the session is empty


async def test_a_reset_is_reported_again_to_a_client_that_left_before_the_connack(
    backend: Backend,
) -> None:
    async with running(backend, max_messages=1) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await run_retention(broker.core)
        await connect_without_reading(broker, b"c")
        await broker.clients[-1].disconnect()
        assert not (await broker.connect(b"c")).connack.session_present


async def test_an_unread_expiry_is_reported_again_after_a_crash(
    backend: Backend,
) -> None:
    async with running(backend, session_expiry_interval_s=60) as broker:
        await broker.offline_session(b"c", b"a")
        broker.clock.advance(ms=60_000)
        await connect_without_reading(broker, b"c")
        await broker.crash_and_restart()
        assert not (await broker.connect(b"c")).connack.session_present


async def test_a_reset_during_replay_is_reported_again_after_a_crash(
    backend: Backend,
) -> None:
    async with running(backend, max_messages=1) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await broker.restart()
        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        await gate.reached.wait()
        await run_retention(broker.core)
        gate.release()
        await client.closed()
        await connect_without_reading(broker, b"c")
        await broker.crash_and_restart()
        assert not (await broker.connect(b"c")).connack.session_present


async def test_an_unread_reset_is_reported_again_after_a_restart(
    backend: Backend,
) -> None:
    async with running(backend, max_messages=1) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await run_retention(broker.core)
        for _ in range(3):
            await connect_without_reading(broker, b"c")
            await broker.clients[-1].cut()
            await broker.restart()
        assert not (await broker.connect(b"c")).connack.session_present


@pytest.mark.parametrize("then", ["cut", "restart", "crash_and_restart"])
async def test_a_new_session_is_present_even_if_its_client_sent_only_connect(
    backend: Backend, then: str
) -> None:
    """[MQTT-3.2.2-2]: no earlier session is gone, so there is nothing to tell."""
    async with running(backend) as broker:
        client = await broker.connect(b"c")
        assert not client.connack.session_present
        await (client.cut() if then == "cut" else getattr(broker, then)())
        assert (await broker.connect(b"c")).connack.session_present


@pytest.mark.parametrize("then", ["restart", "crash_and_restart"])
async def test_an_expiry_is_reported_across_restarts_until_a_connack_is_read(
    backend: Backend, then: str
) -> None:
    """The session expires and is deleted long before its client returns."""
    async with running(backend, session_expiry_interval_s=60) as broker:
        await broker.offline_session(b"c", b"a")
        broker.clock.advance(ms=60_000)
        await broker.core._expire()
        assert broker.core.metrics.expired == 1
        await getattr(broker, then)()
        assert (await sessions(broker.core))["sessions"] == []
        broker.clock.advance(ms=500_000)
        await broker.core._expire()
        for _ in range(2):
            await connect_without_reading(broker, b"c")
            await broker.clients[-1].cut()
        client = await broker.connect(b"c")
        assert not client.connack.session_present
        broker.clock.advance(ms=121_000)
        await client.quiet()
        await client.cut()
        assert (await broker.connect(b"c")).connack.session_present


async def test_a_reset_during_replay_survives_a_crash_and_then_a_lost_connack(
    backend: Backend,
) -> None:
    async with running(backend, max_messages=1) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await broker.restart()
        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        await gate.reached.wait()
        await run_retention(broker.core)
        gate.release()
        await client.closed()
        await broker.core.committer.drain()
        await broker.crash_and_restart()
        await connect_without_reading(broker, b"c")
        await broker.clients[-1].cut()
        assert not (await broker.connect(b"c")).connack.session_present


@pytest.mark.parametrize("how", ["disconnect", "cut"])
async def test_an_empty_session_is_present_across_restarts(backend: Backend, how: str) -> None:
    """[MQTT-3.1.2-4]: the existence of a session is part of its state."""
    async with running(backend) as broker:
        client = await broker.connect(b"c")
        await client.quiet()
        await (client.disconnect() if how == "disconnect" else client.cut())
        for _ in range(2):
            await broker.restart()
            client = await broker.connect(b"c")
            assert client.connack.session_present
            await client.cut()
        await broker.crash_and_restart()
        assert (await broker.connect(b"c")).connack.session_present


@pytest.mark.parametrize("sent", [b"\x00\x00", b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x3c\x00\x00"])
async def test_a_new_session_is_present_after_a_protocol_error(
    backend: Backend, sent: bytes
) -> None:
    """After the CONNACK, the client sends a malformed packet or a CONNECT [MQTT-3.1.0-2]."""
    async with running(backend) as broker:
        client = await broker.connect(b"c")
        client.send_bytes(sent)
        await client.closed()
        assert (await broker.connect(b"c")).connack.session_present


async def test_a_session_that_only_published_is_present_after_a_crash(backend: Backend) -> None:
    async with running(backend) as broker:
        client = await broker.connect(b"c")
        await client.deliver(b"a", b"1")
        await broker.core.committer.drain()
        await broker.crash_and_restart()
        assert (await broker.connect(b"c")).connack.session_present


async def test_a_session_with_a_subscription_is_present_after_a_crash(backend: Backend) -> None:
    async with running(backend) as broker:
        for qos, client_id in enumerate((b"zero", b"one", b"two")):
            await broker.subscriber(client_id, (b"a", qos))
        await broker.crash_and_restart()
        for client_id in (b"zero", b"one", b"two"):
            assert (await broker.connect(client_id)).connack.session_present


async def test_a_session_without_subscriptions_resumes_after_a_restore() -> None:
    """``on_generation_change: resume``: it may hold the packet ids of a QoS 2 publisher."""
    async with running() as broker:
        client = await broker.connect(b"c")
        await client.quiet()
        await client.disconnect()
        await broker.offline_session(b"other", b"a")
        await broker.stop()
        faults.restore(broker.store.inner, "f" * 32)  # type: ignore[arg-type]
        await broker.start()
        assert (await broker.connect(b"c")).connack.session_present
        assert (await broker.connect(b"other")).connack.session_present


def report_of(client) -> bytes | None:
    pairs = client.connack.properties.pairs
    return dict(value for name, value in pairs if name == Property.USER_PROPERTY).get(b"resume")


async def test_publishers_are_told_three_times_across_restarts(backend: Backend) -> None:
    async def wake() -> set[tuple[bool, bytes | None]]:
        answers = set()
        for client_id in (b"a", b"b", b"c"):
            client = await broker.connect(client_id, version=5, expiry=60)
            answers.add((client.connack.session_present, report_of(client)))
            await client.deliver(b"value", b"1")
            await client.disconnect()
        return answers

    async with running(backend) as broker:
        await wake()
        broker.clock.advance(ms=60_000)
        await broker.core._expire()
        for _ in range(3):
            assert await wake() == {(False, b"410 expired")}
            await broker.restart()
        assert await wake() == {(True, None)}


async def test_an_unread_gap_is_reported_again_after_a_crash(
    backend: Backend,
) -> None:
    options = {"max_messages": 1, "on_history_pruned": "skip"}
    async with running(backend, **options) as broker:
        await broker.offline_session(b"c", b"a")
        await (await broker.connect(b"p", clean=True)).deliver(b"a", b"1", b"2")
        await run_retention(broker.core)
        deaf = await broker.connect(b"c", version=5, expiry=600)
        await deaf.publishes(1, ack=False)
        await broker.crash_and_restart()
        client = await broker.connect(b"c", version=5, expiry=600)
        assert (client.connack.session_present, report_of(client)) == (True, b"410 history-pruned")
        await client.publishes(1)
        await client.disconnect()
        assert report_of(await broker.connect(b"c", version=5, expiry=600)) is None


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("had_gap", [False, True])
async def test_a_gap_after_the_connack_is_told_by_the_next_connack(backend, had_gap, crashes):
    async with running(backend, max_messages=2, max_inflight=1, on_history_pruned="skip") as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", *[b"early"] * (5 if had_gap else 1))
        await run_retention(broker.core)
        client = await broker.connect(b"c", version=5, expiry=600)
        assert report_of(client) == (b"410 history-pruned" if had_gap else None)
        await publisher.deliver(b"a", *[b"late"] * 10, b"last")
        await run_retention(broker.core)
        while await client.payloads(1) != [b"last"]:
            pass
        await (broker.crash_and_restart() if crashes else client.disconnect())
        client = await broker.connect(b"c", version=5, expiry=600)
        assert (client.connack.session_present, report_of(client)) == (True, b"410 history-pruned")


async def test_reading_a_connack_clears_its_gap_notice_but_not_a_later_gap(backend):
    async with running(backend, max_messages=1, on_history_pruned="skip") as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        for later in None, ResumeHistoryUnavailable(8, 9):
            await publisher.deliver(b"a", b"1", b"2")
            await run_retention(broker.core)
            client = await broker.connect(b"c")
            if later:
                broker.session(b"c").subscriber.lost(later)
            await client.publishes(1)
            await client.disconnect()
            client = await broker.connect(b"c", version=5, expiry=600)
            assert report_of(client) == (b"410 history-pruned" if later else None)
            await client.disconnect()


@pytest.mark.main_path
async def test_the_connection_on_which_a_gap_opens_does_not_count_as_told(backend):
    async with running(backend, max_messages=1, on_history_pruned="skip") as broker:
        await broker.offline_session(b"c", b"a", b"b")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        await run_retention(broker.core)
        client = await broker.connect(b"c")
        await client.publishes(1, ack=False)
        await client.deliver(b"state", b"online")
        broker.session(b"c").subscriber.lost(ResumeHistoryUnavailable(8, 9))
        await client.disconnect()
        notice = (await broker.snapshot(b"c")).consumer.notice
        assert (notice.through, notice.times) == (9, 0)
