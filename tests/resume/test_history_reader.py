"""A reader of ``plugin.history`` gets every matching message or an error, as a session does.

These tests cover real stores, crashes and damage. The API itself is tested in
``tests/broker_ext/history/test_history.py``.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from broker_ext.history import reader as replay
from broker_ext.history import subscription as history_module
from broker_ext.history.subscription import HistorySubscription
from storage.api import Prune
from storage.api.errors import (
    DatabaseGenerationChanged,
    EntryDamaged,
    ResumeHistoryUnavailable,
    StoreUnavailable,
)
from tests.storage.harness import BACKENDS, Backend, scratch
from tests.support.mqtt import Broker, running

HISTORY_OPTIONS: dict[str, Any] = {"history_filters": ("a/#",), "retain_for_s": 1e6}


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    with scratch() as path:
        yield BACKENDS[request.param](path)


@asynccontextmanager
async def broker_with_history(backend: Backend) -> AsyncIterator[Broker]:
    async with running(backend, **HISTORY_OPTIONS) as broker:
        yield broker


async def publish(broker: Broker, first: int, last: int, topic: bytes = b"a/1") -> None:
    client = await broker.connect(b"p", clean=True)
    await client.deliver(topic, *[b"%d" % n for n in range(first, last + 1)])


async def take(messages: HistorySubscription, count: int) -> list[int]:
    async with asyncio.timeout(30):
        return [int((await anext(messages)).payload) for _ in range(count)]


async def test_a_reader_resumes_across_crashes_and_multiple_reads(
    backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A reader that saves its position gets each message once, in order."""
    monkeypatch.setattr(replay, "READ_ENTRIES_MAX", 3)
    monkeypatch.setattr(history_module, "READ_ENTRIES_MAX", 2)
    async with broker_with_history(backend) as broker:
        position = broker.core.history.position
        got: list[int] = []
        for round_ in range(6):
            await publish(broker, 10 * round_ + 1, 10 * round_ + 10)
            await publish(broker, 1, 3, b"b")
            await broker.crash_and_restart(**HISTORY_OPTIONS)
            async with broker.core.history.subscribe(["a/+"], resume=position) as messages:
                got += await take(messages, 7 if round_ < 5 else 25)
                position = messages.progress()
                assert position.generation == broker.core.history.generation
        assert got == list(range(1, 61))


async def test_a_position_never_points_at_an_uncommitted_message(backend: Backend) -> None:
    """After a crash, another message would get that offset, and the reader would miss it."""
    async with broker_with_history(backend) as broker:
        await publish(broker, 1, 1)
        publisher = await broker.connect(b"p", clean=True)
        gate = broker.store.hang_submit()
        publisher.publish(b"a/1", b"2")
        await gate.reached.wait()
        async with broker.core.history.subscribe(["a/1"]) as messages:
            position = messages.progress()
        await broker.crash()
        gate.release()
        await broker.start()
        await publish(broker, 3, 4)
        async with broker.core.history.subscribe(["a/1"], resume=position) as messages:
            assert await take(messages, 2) == [3, 4]


async def test_reading_previous_messages_does_not_wait_for_a_hanging_commit(
    backend: Backend,
) -> None:
    async with broker_with_history(backend) as broker:
        await publish(broker, 1, 5)
        publisher = await broker.connect(b"p", clean=True)
        gate = broker.store.hang_submit()
        publisher.publish(b"a/1", b"6")
        await gate.reached.wait()
        async with broker.core.history.subscribe(["a/1"], previous=2) as messages:
            assert messages.progress().offset == 0
            assert not messages.verified.done()
            assert await take(messages, 2) == [4, 5]
            assert messages.progress().offset == 5
            gate.release()
            assert await take(messages, 1) == [6]


async def test_verified_resolves_at_the_head_without_a_further_message(backend: Backend) -> None:
    async with broker_with_history(backend) as broker:
        start = broker.core.history.position
        async with broker.core.history.subscribe(["a/1"], resume=start) as messages:
            assert (await asyncio.wait_for(messages.verified, 30)).offset == 0
        await publish(broker, 1, 5)
        await broker.restart()
        async with broker.core.history.subscribe(["a/1"], resume=start) as messages:
            assert not messages.verified.done()
            assert await take(messages, 5) == [1, 2, 3, 4, 5]
            assert (await asyncio.wait_for(messages.verified, 30)).offset == 5


async def test_two_readers_keep_positions_of_their_own(backend: Backend) -> None:
    async with broker_with_history(backend) as broker:
        history = broker.core.history
        async with history.subscribe(["a/#"]) as one, history.subscribe(["a/2", "a/+"]) as two:
            await publish(broker, 1, 3)
            assert await take(one, 3) == [1, 2, 3]
            assert await take(two, 1) == [1]
            assert (one.progress().offset, two.progress().offset) == (3, 1)
            await one.aclose()
            await publish(broker, 4, 4)
            assert await take(two, 3) == [2, 3, 4]
            with pytest.raises(StopAsyncIteration):
                await take(one, 1)


async def test_a_reader_overtaken_by_pruning_gets_an_error_with_position_floor_and_topic(
    backend: Backend,
) -> None:
    async with broker_with_history(backend) as broker:
        start = broker.core.history.position
        await publish(broker, 1, 10)
        await broker.restart()
        async with broker.core.history.subscribe(["a/1"], resume=start) as messages:
            gate = broker.store.hang_read()
            reader = asyncio.ensure_future(anext(messages))
            await gate.reached.wait()
            await broker.core.committer.apply(Prune(4, 0, 100))
            gate.release()
            with pytest.raises(ResumeHistoryUnavailable) as refusal:
                await reader
            assert (refusal.value.position, refusal.value.floor) == (0, 4)
            assert refusal.value.topic == b"a/1"
            with pytest.raises(StopAsyncIteration):
                await anext(messages)


async def test_a_damaged_message_fails_the_reader_and_a_later_reader_can_succeed(
    backend: Backend,
) -> None:
    async with broker_with_history(backend) as broker:
        start = broker.core.history.position
        await publish(broker, 1, 3)
        await broker.restart()
        history = broker.core.history
        broker.store.fail_read(EntryDamaged(2, b"a/1"))
        async with history.subscribe(["a/1"], resume=start) as messages:
            with pytest.raises(ResumeHistoryUnavailable) as refusal:
                await take(messages, 1)
            assert (refusal.value.floor, refusal.value.topic) == (2, b"a/1")
            with pytest.raises(ResumeHistoryUnavailable):
                await messages.verified
        async with history.subscribe(["a/1"], resume=start) as messages:
            assert await take(messages, 3) == [1, 2, 3]


async def test_a_reader_can_resume_from_its_position_after_a_read_error(backend: Backend) -> None:
    async with broker_with_history(backend) as broker:
        start = broker.core.history.position
        await publish(broker, 1, 3)
        await broker.restart()
        broker.store.fail_read(StoreUnavailable("no answer"))
        messages = broker.core.history.subscribe(["a/1"], resume=start)
        with pytest.raises(StoreUnavailable):
            await anext(messages)
        assert messages.progress() == start
        async with broker.core.history.subscribe(["a/1"], resume=messages.progress()) as again:
            assert await take(again, 3) == [1, 2, 3]


async def test_a_restored_database_refuses_earlier_positions(backend: Backend) -> None:
    async with broker_with_history(backend) as broker:
        await publish(broker, 1, 3)
        before = broker.core.history.position
        await broker.stop()
        backend.back_up()
        backend.restore()
        await broker.start()
        with pytest.raises(DatabaseGenerationChanged) as refusal:
            broker.core.history.subscribe(["a/1"], resume=before)
        assert refusal.value.held == before.generation
        assert refusal.value.current == broker.core.history.generation
        assert (refusal.value.position, refusal.value.head) == (3, 3)


async def test_stopping_the_broker_ends_readers(backend: Backend) -> None:
    async with broker_with_history(backend) as broker:
        messages = broker.core.history.subscribe(["a/1"])
        reader = asyncio.ensure_future(anext(messages))
        await broker.turns(lambda: messages._waiting is not None)
        await broker.restart()
        with pytest.raises(StopAsyncIteration):
            await reader
