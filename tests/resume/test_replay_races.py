"""Pruning, read errors and takeovers while a session replays its backlog.

After the resume check, a replay can be overtaken by pruning

* before its first read;
* between a read and the claim;
* while it waits for send quota before the next read;
* before it fetches the unacknowledged messages of an earlier connection.

Between read and claim, the messages are already in memory. They are delivered, and the session is
reset only if the client leaves without acknowledging them. In the other cases, the next read
notices the loss, and the broker refuses the resume: it closes the connection and resets the
session.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from broker_ext.history.reader import READ_ENTRIES_MAX
from broker_ext.sessions import claiming, subscriber
from broker_ext.wire import Puback, Publish
from storage.api import Acquire, Acquired, Prune
from storage.api.errors import EntryDamaged, StoreUnavailable
from tests.storage.harness import BACKENDS, Backend, scratch
from tests.support.mqtt import Broker, Client, running
from tests.support.retention import run_retention

pytestmark = pytest.mark.thorough

BACKLOG = 1200
"""More messages than two reads return, and more than a session may claim at once."""
CLAIMED_MAX = 356
"""Deliveries that are claimed at once: a window of 100, and 256 ahead."""
PRUNED = "history-unavailable"


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    with scratch() as path:
        yield BACKENDS[request.param](path)


@pytest.fixture(autouse=True)
def _room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subscriber, "AHEAD_MIN", CLAIMED_MAX - 100)
    # on a busy machine, the session would take its client for slow and give up its send quota
    monkeypatch.setattr(claiming, "PERIOD_S", 60)


def payloads(first: int, last: int) -> list[bytes]:
    return [b"%d" % n for n in range(first, last + 1)]


@asynccontextmanager
async def broker_with_backlog(
    backend: Backend, count: int = BACKLOG, **settings: Any
) -> AsyncIterator[Broker]:
    """Run a restarted broker, whose backlogs are only in the store.

    Session ``c`` has ``count`` queued messages on topic ``a``. They are followed by three messages
    on topic ``b`` for session ``d``.
    """
    async with running(backend, **settings) as broker:
        await broker.offline_session(b"c", b"a")
        await broker.offline_session(b"d", b"b")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", *payloads(1, count))
        await publisher.deliver(b"b", *payloads(1, 3))
        await broker.restart()
        yield broker


async def prune(broker: Broker, through: int) -> None:
    """Delete all messages up to an offset, as a limit does."""
    more = True
    while more:
        more = (await broker.core.committer.apply(Prune(through, 0, 1000))).more  # type: ignore[attr-defined]


async def assert_reset(broker: Broker, client: Client) -> None:
    """Assert that session ``c`` is disconnected and reset, and that session ``d`` resumes."""
    await client.closed()
    assert broker.ends[-1] == (b"c", "resume refused")
    assert broker.core.metrics.resets == {PRUNED: 1}
    assert await broker.snapshot(b"c") is None
    other = await broker.connect(b"d")
    assert other.connack.session_present
    assert await other.payloads(3) == payloads(1, 3)
    again = await broker.connect(b"c")
    assert not again.connack.session_present
    await again.quiet()
    assert broker.core.metrics.resets == {PRUNED: 1}


def in_order(got: list[Publish], first: int, last: int) -> bool:
    return [p.payload for p in got] == payloads(first, last)


# ------------------------------------------------------------------------ prunes that overtake


@pytest.mark.main_path
async def test_a_prune_before_the_first_read_resets_the_session(backend: Backend) -> None:
    async with broker_with_backlog(backend) as broker:
        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        assert client.connack.session_present  # nothing was pruned at the time of the CONNECT
        await gate.reached.wait()
        await prune(broker, 1)
        gate.release()
        await assert_reset(broker, client)


@pytest.mark.main_path
async def test_a_prune_between_two_reads_resets_the_session(backend: Backend) -> None:
    async with broker_with_backlog(backend) as broker:
        client = await broker.connect(b"c")
        assert in_order(await client.publishes(100, ack=False), 1, 100)
        gate = broker.store.hang_read()
        for packet_id in range(1, 101):
            client.send(Puback(packet_id))
        got = await client.publishes(CLAIMED_MAX - 100)
        assert in_order(got, 101, CLAIMED_MAX)
        await gate.reached.wait()
        await prune(broker, BACKLOG - 1)
        gate.release()
        await assert_reset(broker, client)


async def test_pruning_delivered_or_unmatched_messages_is_no_loss(backend: Backend) -> None:
    async with broker_with_backlog(backend) as broker:
        client = await broker.connect(b"c")
        gate = broker.store.hang_read()
        assert in_order(await client.publishes(CLAIMED_MAX), 1, CLAIMED_MAX)
        await gate.reached.wait()
        await prune(broker, CLAIMED_MAX)
        gate.release()
        assert in_order(await client.publishes(BACKLOG - CLAIMED_MAX), CLAIMED_MAX + 1, BACKLOG)
        await prune(broker, BACKLOG + 3)
        await client.quiet()
        assert broker.core.metrics.resets == {}
        await client.cut()
        assert (await broker.connect(b"c")).connack.session_present
        assert not (await broker.connect(b"d")).connack.session_present  # it never had them


async def test_messages_pruned_between_read_and_claim_are_still_delivered(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 50) as broker:
        after_a_read(broker, lambda: prune(broker, 40))
        client = await broker.connect(b"c")
        assert in_order(await client.publishes(50), 1, 50)
        await client.quiet()
        await client.cut()
        again = await broker.connect(b"c")
        assert again.connack.session_present
        await again.quiet()


async def test_a_prune_between_read_and_claim_resets_a_client_that_does_not_acknowledge(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 50) as broker:
        after_a_read(broker, lambda: prune(broker, 40))
        client = await broker.connect(b"c")
        assert in_order(await client.publishes(50, ack=False), 1, 50)
        await client.cut()
        again = await broker.connect(b"c")
        assert not again.connack.session_present
        assert broker.core.metrics.resets == {"history-pruned": 1}


async def test_messages_pruned_during_an_acl_check_are_still_delivered(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 50) as broker:
        broker.core.router.checks_acl = True
        pruned = False

        async def asked(_: bytes) -> bool:
            nonlocal pruned
            if not pruned:
                pruned = True
                await prune(broker, 40)
            return True

        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        await gate.reached.wait()
        broker.session(b"c").peer.hooks.may_receive = asked  # type: ignore[attr-defined]
        gate.release()
        assert in_order(await client.publishes(50), 1, 50)
        await client.quiet()


async def test_pruning_unacknowledged_messages_before_they_are_fetched_resets_the_session(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 10) as broker:
        client = await broker.connect(b"c")
        await client.publishes(10, ack=False)
        await client.cut()
        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        assert client.connack.session_present
        await gate.reached.wait()
        await prune(broker, 4)
        gate.release()
        await assert_reset(broker, client)


def after_a_read(broker: Broker, call: Callable[[], Awaitable[None]]) -> None:
    """Await ``call`` after the next read of the history, before the reader gets the result."""
    read = broker.store.read

    async def hooked(*args: Any, **options: Any) -> Any:
        chunk = await read(*args, **options)
        broker.store.read = read  # type: ignore[method-assign]
        await call()
        return chunk

    broker.store.read = hooked  # type: ignore[method-assign]


# ----------------------------------------------------------------- how a refusal is carried out


async def test_a_refusal_closes_the_socket_without_waiting_for_storage(backend: Backend) -> None:
    async with broker_with_backlog(backend) as broker:
        read = broker.store.hang_read()
        client = await broker.connect(b"c")
        await read.reached.wait()
        await prune(broker, 1)
        write = broker.store.hang_submit()
        read.release()
        await client.closed()  # its record is not deleted yet
        assert broker.core.metrics.resets == {PRUNED: 1}
        stored = await broker.store.inner.snapshot(b"c")
        assert stored is not None
        # A CONNECT that arrives now waits for the deletion, and gets Session Present 0.
        early = await broker.dial()
        early.send(early.connect_packet(b"c"))
        await write.reached.wait()
        write.release()
        connack = await early.any()
        assert not connack.session_present
        assert b"c" in broker.core.registry.owners


async def test_after_a_refusal_nothing_of_the_session_is_written(backend: Backend) -> None:
    """Acknowledgements can arrive after the refusal, when the session no longer owns a record."""
    async with broker_with_backlog(backend) as broker:
        client = await broker.connect(b"c")
        session = broker.session(b"c")
        gate = broker.store.hang_read()
        assert in_order(await client.publishes(CLAIMED_MAX), 1, CLAIMED_MAX)
        await gate.reached.wait()
        await prune(broker, BACKLOG)
        gate.release()
        await client.closed()
        await broker.core.committer.drain()
        assert session.has_ended
        written = len(broker.store.applied)
        session.record.checkpoint()
        session.subscriber.window.puback(1)
        session.subscriber.send_more()
        await broker.core.committer.drain()
        assert len(broker.store.applied) == written
        assert await broker.snapshot(b"c") is None


async def test_a_refusal_does_not_delete_the_record_of_a_newer_incarnation(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 10) as broker:
        gate = broker.store.hang_read()
        client = await broker.connect(b"c")
        await gate.reached.wait()
        taken = await broker.core.committer.apply(Acquire(b"c", b"N" * 16, b"", 0))
        assert isinstance(taken, Acquired)
        gate.release(EntryDamaged(5, b"a"))
        await client.closed()
        snapshot = await broker.snapshot(b"c")
        assert snapshot is not None
        assert snapshot.consumer.incarnation == b"N" * 16
        assert [s.filter for s in snapshot.subscriptions] == [b"a"]
        assert broker.core.metrics.fenced >= 1


async def test_a_refusal_after_a_takeover_does_not_affect_the_new_connection(
    backend: Backend,
) -> None:
    async with broker_with_backlog(backend, 10) as broker:
        gate = broker.store.hang_read()
        older = await broker.connect(b"c")
        await gate.reached.wait()
        newer = await broker.connect(b"c")
        gate.release(EntryDamaged(5, b"a"))
        await older.closed()
        assert newer.connack.session_present
        assert in_order(await newer.publishes(10), 1, 10)
        await newer.quiet()
        assert broker.core.metrics.resets == {}


async def test_a_will_is_published_when_the_resume_is_refused(backend: Backend) -> None:
    from tests.support.mqtt import will  # noqa: PLC0415 - one test's only

    async with broker_with_backlog(backend, 10) as broker:
        watcher = await broker.subscriber(b"w", b"wills")
        gate = broker.store.hang_read()
        client = await broker.connect(b"c", will=will(b"wills"))
        await gate.reached.wait()
        await prune(broker, 4)
        gate.release()
        await client.closed()
        assert await watcher.payloads(1) == [b"gone"]


# ----------------------------------------------------------------------------- reads that fail


async def test_a_damaged_message_is_a_gap_where_losses_are_skipped(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async with broker_with_backlog(backend, 10, on_history_pruned="skip") as broker:
        broker.store.fail_read(EntryDamaged(1, b"a"))
        client = await broker.connect(b"c")
        assert in_order(await client.publishes(9), 2, 10)
        await client.quiet()
        assert broker.core.metrics.gaps == 1
        assert "history after 0 is lost through 1" in caplog.text


async def test_a_read_error_closes_and_the_client_resumes_where_it_was(backend: Backend) -> None:
    async with broker_with_backlog(backend) as broker:
        client = await broker.connect(b"c")
        gate = broker.store.hang_read()
        assert in_order(await client.publishes(READ_ENTRIES_MAX), 1, READ_ENTRIES_MAX)
        await client.quiet()  # its acknowledgements have arrived
        gate.release(StoreUnavailable("no answer"))
        await client.closed()
        assert broker.ends[-1] == (b"c", "store unavailable")
        snapshot = await broker.snapshot(b"c")
        assert snapshot is not None
        assert snapshot.consumer.cursor == READ_ENTRIES_MAX
        again = await broker.connect(b"c")
        assert again.connack.session_present
        got = await again.publishes(BACKLOG - READ_ENTRIES_MAX)
        assert in_order(got, READ_ENTRIES_MAX + 1, BACKLOG)
        assert not any(p.dup for p in got)
        assert broker.core.metrics.resets == {}


async def test_a_fetch_error_closes_and_the_client_resumes_where_it_was(backend: Backend) -> None:
    async with broker_with_backlog(backend, 10) as broker:
        client = await broker.connect(b"c")
        await client.publishes(10, ack=False)
        await client.cut()
        broker.store.fail_read(StoreUnavailable("no answer"))
        client = await broker.connect(b"c")
        await client.closed()
        again = await broker.connect(b"c")
        assert again.connack.session_present
        got = await again.publishes(10)
        assert in_order(got, 1, 10)
        assert all(p.dup for p in got)


async def test_an_unexpected_error_in_a_replay_closes_the_connection_and_loses_nothing(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async with broker_with_backlog(backend, 10) as broker:
        broker.store.fail_read(KeyError("a bug"))
        with caplog.at_level(logging.CRITICAL, "amqtt_durable.session"):
            client = await broker.connect(b"c")
            await client.closed()
        again = await broker.connect(b"c")
        assert again.connack.session_present
        assert in_order(await again.publishes(10), 1, 10)


async def test_the_saved_position_never_passes_what_was_read(backend: Backend) -> None:
    """Checkpoint, acknowledge and publish while a read hangs, and then crash the broker."""
    async with broker_with_backlog(backend) as broker:
        client = await broker.connect(b"c")
        gate = broker.store.hang_read()
        assert in_order(await client.publishes(READ_ENTRIES_MAX), 1, READ_ENTRIES_MAX)
        await gate.reached.wait()
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"%d" % (BACKLOG + 1))
        broker.core._checkpoint()
        await client.quiet()
        await broker.core.committer.drain()
        snapshot = await broker.snapshot(b"c")
        assert snapshot is not None
        assert snapshot.consumer.cursor == READ_ENTRIES_MAX
        await broker.crash()
        gate.release()
        await broker.start()
        again = await broker.connect(b"c")
        assert again.connack.session_present
        assert in_order(
            await again.publishes(BACKLOG + 1 - READ_ENTRIES_MAX), READ_ENTRIES_MAX + 1, BACKLOG + 1
        )


async def test_a_slow_consumer_overtaken_by_pruning_is_reset_without_a_silent_gap(
    backend: Backend,
) -> None:
    """For every ten messages that the client receives, forty are pruned."""
    async with broker_with_backlog(backend, max_inflight=10) as broker:
        client = await broker.connect(b"c")
        got: list[bytes] = []
        floor = 0
        try:
            while len(got) < BACKLOG:
                async with asyncio.timeout(30):
                    got += [p.payload for p in await client.publishes(10)]
                floor += 40
                await prune(broker, min(floor, BACKLOG))
        except AssertionError, ConnectionError:  # the broker closed the connection
            await client.close()
        assert got == payloads(1, len(got))
        assert len(got) < BACKLOG
        again = await broker.connect(b"c")
        assert not again.connack.session_present


@pytest.mark.main_path
async def test_messages_that_were_read_and_then_pruned_are_not_claimed(backend: Backend) -> None:
    options = {"max_messages": 1, "max_inflight": 1, "on_history_pruned": "skip"}
    async with running(backend, **options) as broker:
        await broker.offline_session(b"c", b"t")
        await (await broker.connect()).deliver(b"t", *payloads(1, 300), b"last")
        client = await broker.connect(b"c")
        (first,) = await client.publishes(1, ack=False)
        await broker.turns(lambda: broker.session(b"c").subscriber.cursor._unoffered)
        await run_retention(broker.core)
        client.send(Puback(first.packet_id))
        while (got := await client.payloads(1)) != [b"last"]:
            assert got != [b"300"]
        assert (await broker.snapshot(b"c")).consumer.notice.code == 410
