"""The cost of an operation grows at most linearly with its size, and not with unrelated load.

The measure is *steps*: lines of the product that the event loop and the store's threads run. Unlike
time, steps do not depend on the machine's load. Steps miss a loop inside one builtin call.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Final

import pytest

from broker_ext.routing import topics
from broker_ext.routing.retained import FIRST_LOOKS_MAX
from broker_ext.routing.topics import LOOKS_MAX
from broker_ext.wire import Puback, Suback, Unsuback, Unsubscribe
from storage.api import Acquire, Advance, Batch, Subscribe
from tests.storage.harness import NOW_MS, A, Backend
from tests.support.costs import Steps
from tests.support.mqtt import Broker, Client, running
from tests.support.retention import run_retention

pytestmark = pytest.mark.campaign

FILTERS: Final = 100
GROWTH_MAX: Final = 4.6
"""The allowed ratio of steps for four times the work: linear, with a margin."""

OWN: Final = b"dev/%d/#"
SHARED: Final = b"$share/g/dev/%d/#"


async def growth(work: Callable[[int], Awaitable[int]], few: int = FILTERS) -> float:
    """Return the steps of ``work(4 * few)`` divided by the steps of ``work(few)``."""
    steps = await work(few)
    return await work(4 * few) / steps


async def messages_before(client: Client, kind: type) -> int:
    """Acknowledge the messages that come before the answer, and count them."""
    had = 0
    while type(packet := await client.any()) is not kind:
        client.send(Puback(packet.packet_id))
        had += 1
    return had


async def subscribe(client: Client, names: list[bytes]) -> int:
    client.send_subscribe(*names)
    return await messages_before(client, Suback)


@pytest.fixture
async def retaining(disk: Backend) -> AsyncIterator[Broker]:
    """A broker that retains a message for each of the filters."""
    async with running(disk) as broker:
        publisher = await broker.connect(clean=True)
        for number in range(4 * FILTERS):
            publisher.publish(b"dev/%d/state" % number, b"on", retain=True)
        await publisher.until_ping()
        yield broker


async def test_steps_include_the_reads_and_writes_of_the_store(durable_broker):
    store = durable_broker.store.inner

    async def write(number):
        ops = [Acquire(b"%d/%d" % (number, n), A, b"", NOW_MS) for n in range(number)]
        written = asyncio.Event()
        with Steps() as steps:
            store.submit(Batch([], ops, NOW_MS), lambda _: written.set())
            await written.wait()
        return steps.count

    async def read(number):
        with Steps() as steps:
            assert len(await store.consumers(limit=number)) == number
        return steps.count

    assert await write(20) + 60 < await write(80)
    assert await read(20) + 60 < await read(80)


@pytest.mark.parametrize("pattern", [OWN, SHARED])
@pytest.mark.parametrize("clean", [True, False])
async def test_subscribe_cost_is_linear_in_the_number_of_filters(
    retaining: Broker, clean: bool, pattern: bytes
) -> None:
    broker = retaining

    async def work(number: int) -> int:
        client = await broker.connect(clean=clean)
        names = [pattern % n for n in range(number)]
        with Steps() as steps:
            await subscribe(client, names)
            client.send(Unsubscribe(1, tuple(names)))
            await messages_before(client, Unsuback)
            await broker.core.committer.drain()
        await client.cut()
        return steps.count

    assert await growth(work) <= GROWTH_MAX


@pytest.mark.parametrize("pattern", [OWN, SHARED])
async def test_resume_and_disconnect_cost_is_linear_in_the_number_of_filters(
    retaining: Broker, pattern: bytes
) -> None:
    broker = retaining

    async def work(number: int) -> int:
        client_id = b"%d" % number
        client = await broker.connect(client_id)
        if not client.connack.session_present:
            had = await subscribe(client, [pattern % n for n in range(number)])
            await client.publishes(number - had if pattern is OWN else 0)
            await broker.turns(lambda: broker.is_idle(client_id))
        await client.cut()
        with Steps() as steps:
            for _ in range(5):
                client = await broker.connect(client_id)
                await client.quiet()
                await client.cut()
        return steps.count

    assert await growth(work) <= GROWTH_MAX


async def test_separate_subscribes_during_traffic_have_constant_cost_each(
    disk: Backend,
) -> None:
    async with running(disk) as broker:
        await broker.offline_session(b"other", b"traffic")
        publisher = await broker.connect(clean=True)

        async def work(number: int) -> int:
            client = await broker.connect()
            with Steps() as steps:
                for n in range(0, number, 10):
                    publisher.publish(b"traffic", packet_id=1)
                    for m in range(n, n + 10):
                        client.send_subscribe(OWN % m)
                    for _ in range(10):
                        await client.next(Suback)
                    await publisher.next(Puback)
                await broker.core.committer.drain()
            await client.cut()
            return steps.count

        assert await growth(work) <= GROWTH_MAX


@pytest.mark.parametrize("clean", [True, False])
async def test_a_search_of_retained_messages_yields_to_the_event_loop(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, clean: bool
) -> None:
    """The filters match only one of 5,000 retained topics."""
    publisher = await broker.connect(clean=True)
    for number in range(5000):
        publisher.publish(b"%d/state" % number, b"on", 0, retain=True)
    await publisher.quiet()
    looks: list[int] = [0]
    look = topics._next_candidate

    def counted(levels: Sequence[bytes], topic: bytes) -> bytes | None:
        looks[-1] += 1
        return look(levels, topic)

    def next_turn() -> None:
        looks.append(0)
        asyncio.get_running_loop().call_soon(next_turn)

    monkeypatch.setattr(topics, "_next_candidate", counted)
    next_turn()
    client = await broker.connect(b"c", clean=clean)
    await client.subscribe(*(b"+/none%d" % n for n in range(9)), b"4999/+")
    (packet,) = await client.publishes(1)
    assert packet.topic == b"4999/state"
    assert sum(looks) > 9 * 5000
    assert max(looks) <= LOOKS_MAX + 10 * FIRST_LOOKS_MAX
    await client.disconnect()


# ------------------------------------------------------------------------------- a fleet


async def report(broker, devices):
    """Each device publishes to its own topic, all in one commit."""
    broker.core.committer.request_commit()  # otherwise the steps depend on the commit interval
    for n in range(devices):
        broker.core.router.publish(b"f/%d/up" % n, b"x", 1)
    await broker.core.committer.drain()


async def wake(broker, topic_filter):
    device = await broker.connect(b"device")
    assert await device.subscribe(topic_filter) == b"\x01"
    await device.deliver(b"f/0/up", b"x")
    await device.disconnect()
    await broker.core.committer.drain()


@pytest.mark.parametrize("topic_filter", [b"f/0/cmd", b"f/0/cmd/#", b"+/0/cmd"])
async def test_reconnect_cost_does_not_depend_on_unrelated_traffic(durable_broker, topic_filter):
    broker = durable_broker
    await broker.offline_session(b"backend", b"f/+/up")
    await broker.offline_session(b"device", topic_filter)

    async def work(devices):
        await report(broker, devices)
        before = len(broker.store.batches)
        with Steps() as steps:
            await wake(broker, topic_filter)
        written = [type(op).__name__ for batch in broker.store.batches[before:] for op in batch.ops]
        assert written == ["Acquire", "Detach"]
        return steps.count

    assert await growth(work, 500) <= 1.2


@pytest.mark.parametrize("options", [2, 1 | 4], ids=["qos", "no local"])
async def test_a_subscribe_that_changes_an_option_is_written(broker, options):
    client = await broker.subscriber(b"c", b"t", version=5)
    await client.subscribe((b"t", options))
    assert sum(type(op) is Subscribe for batch in broker.store.batches for op in batch.ops) == 2


async def test_a_reconnect_does_not_invalidate_the_route_cache(durable_broker):
    broker = durable_broker
    await broker.offline_session(b"backend", b"f/+/up")
    await broker.offline_session(b"device", b"f/0/cmd")
    await report(broker, 300)
    with Steps() as before:
        await report(broker, 300)
    await wake(broker, b"f/0/cmd")
    with Steps() as after:
        await report(broker, 300)
    assert after.count <= 1.05 * before.count


async def test_a_lagging_group_has_constant_cost_per_message(disk):
    async with running(disk, max_inflight=1) as broker:
        backend = await broker.subscriber(b"backend", b"$share/g/f/#")

        async def work(devices):
            with Steps() as steps:
                await report(broker, devices)
                await backend.publishes(devices)
            return steps.count

        assert await growth(work) <= GROWTH_MAX


async def test_busy_members_of_a_group_cost_nothing(disk):
    async with running(disk, max_inflight=1) as broker:

        async def work(members):
            for _ in range(members):
                member = await broker.subscriber(None, b"$share/g/f/#")
                await report(broker, 1)
                await member.publishes(1, ack=False)
            worker = await broker.subscriber(None, b"$share/g/f/#")
            with Steps() as steps:
                await report(broker, 40)
                await worker.publishes(40)
            await worker.disconnect()
            return steps.count

        assert await growth(work, 15) <= 1.2


async def test_delivery_and_disconnect_cost_is_linear_in_the_clients_of_a_filter(durable_broker):
    broker = durable_broker

    async def work(devices):
        clients = [await broker.subscriber(None, b"f/#") for _ in range(devices)]
        with Steps() as steps:
            await report(broker, 1)
            for client in clients:
                await client.publishes(1)
                await client.cut()
                await broker.core.committer.drain()
        return steps.count

    assert await growth(work, 20) <= GROWTH_MAX


async def test_compaction_cost_does_not_depend_on_idle_backlogs(durable_broker):
    broker = durable_broker
    backend = await broker.subscriber(b"backend", b"f/+/up")

    async def compact():
        broker.clock.advance(ms=10_000)
        await run_retention(broker.core)

    async def work(devices):
        for n in range(devices):
            topic = b"f/%d/%d/cmd" % (devices, n)
            await broker.offline_session(topic, topic)
            broker.core.router.publish(topic, b"x", 1)
        await broker.core.committer.drain()
        await compact()
        await report(broker, 5)
        await backend.publishes(5)
        await backend.quiet()
        await broker.core.committer.drain()
        before = (await broker.store.log()).messages
        with Steps() as steps:
            await compact()
        assert (await broker.store.log()).messages == before - 5
        return steps.count

    assert await growth(work, 15) <= 1.2


async def test_a_checkpoint_saves_only_sessions_that_skipped_a_message(durable_broker):
    broker = durable_broker
    await broker.subscriber(b"idle", b"other")
    no_local = await broker.subscriber(b"c", (b"t", 1 | 4), version=5)
    await no_local.deliver(b"t", b"its own")
    before = len(broker.store.batches)
    for _ in range(2):
        broker.core._checkpoint()
        await broker.core.committer.drain()
    (op,) = [op for batch in broker.store.batches[before:] for op in batch.ops]
    (saved,) = map(Advance.of, op.steps)
    assert (saved.consumer_id, saved.cursor) == (broker.session(b"c").consumer_id, 1)
