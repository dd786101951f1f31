"""A session's stored position advances, but never past a message that could still be lost.

The invariant: every message up to the stored cursor that matches a durable filter of the session,
and is above that filter's ``from_offset``, was acknowledged or is in a stored claim. So the cursor

* stops before a message that was not offered, or that was read but could not be claimed;
* moves back at the end of a connection if claimed messages were never sent;
* continues from the stored value on each new connection;
* passes messages that do not match, so that an idle session keeps up with the history.

``Model`` drives sessions through random steps, and checks the invariant after each step.
"""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

import pytest

from broker_ext.history import reader as replay
from broker_ext.sessions import subscriber
from broker_ext.wire import (
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
)
from storage.api import Entry, Snapshot
from storage.topics.filters import matches
from tests.storage.harness import BACKENDS, Backend, Memory, scratch
from tests.support.cases import nightly_except
from tests.support.mqtt import Broker, Client, Variant, running
from tests.support.retention import run_retention

TOPICS: Final = (b"a", b"b", b"c")
FILTERS: Final = (b"a", b"b", b"#", b"+", b"a/#", b"c")
STEPS: Final = 80


@pytest.fixture(params=BACKENDS)
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    with scratch() as path:
        yield BACKENDS[request.param](path)


# --------------------------------------------------------------------- the position advances


async def test_an_idle_session_blocks_no_pruning_and_needs_no_cursor_write(
    backend: Backend,
) -> None:
    """No published message matches the filter of the session "quiet"."""
    async with running(backend) as broker:
        quiet = await broker.subscriber(b"quiet", b"nothing")
        busy = await broker.subscriber(b"busy", b"a")
        publisher = await broker.connect(b"p", clean=True)
        for round_ in range(3):
            for n in range(20):
                await publisher.deliver(b"a", b"%d" % n)
            await busy.publishes(20)
            await busy.quiet()
            broker.clock.advance(ms=1)
            await prune(broker)
            broker.core._checkpoint()
            await prune(broker)
            assert (await broker.store.log()).floor == 20 * (round_ + 1)
            snapshot = await broker.snapshot(b"quiet")
            assert snapshot is not None
            assert snapshot.consumer.cursor == 0
            assert snapshot.loss is None
        await quiet.quiet()


@pytest.mark.parametrize("how", ["acknowledgement", "disconnect", "cut"])
async def test_a_position_is_saved_on_acknowledgement_and_on_disconnect(
    backend: Backend, how: str
) -> None:
    async with running(backend) as broker:
        client = await broker.subscriber(b"c", b"rare")
        other = await broker.subscriber(b"other", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", *[b"x"] * 20)
        await other.publishes(20)
        if how == "acknowledgement":
            await publisher.deliver(b"rare", b"y")
            await client.publishes(1)
            await client.quiet()
        elif how == "disconnect":
            await client.disconnect()
        else:
            await client.cut()
        snapshot = await broker.snapshot(b"c")
        assert snapshot is not None
        assert snapshot.consumer.cursor == 20 + (how == "acknowledgement")
        assert snapshot.claims == ()


async def test_only_unacknowledged_messages_are_resent_after_a_crash(backend: Backend) -> None:
    async with running(backend) as broker:
        client = await broker.subscriber(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", *[b"x"] * 10)
        await client.publishes(10)
        await client.quiet()
        await publisher.deliver(b"a", b"y")
        await client.publishes(1, ack=False)
        await broker.core.committer.drain()
        for _ in range(3):
            await broker.crash_and_restart()
            client = await broker.connect(b"c")
            assert client.connack.session_present
            (again,) = await client.publishes(1, ack=False)
            assert (again.payload, again.dup) == (b"y", True)
            await client.quiet()
        client.send(Puback(again.packet_id))
        await client.quiet()
        await broker.core.committer.drain()
        await broker.crash_and_restart()
        client = await broker.connect(b"c")
        assert client.connack.session_present
        await client.quiet()


async def test_a_lagging_session_checkpoints_its_progress(backend: Backend) -> None:
    """The history is pruned behind the session while the session still reads its backlog."""
    async with running(backend, max_inflight=10) as broker:
        await broker.offline_session(b"c", b"a")
        publisher = await broker.connect(b"p", clean=True)
        for n in range(100):
            await publisher.deliver(b"a", b"%d" % n, *[b"x"] * 9)
        await broker.restart()
        client = await broker.connect(b"c")
        await client.publishes(500)
        await client.until_ping()
        broker.core._checkpoint()
        await broker.core.committer.drain()
        broker.clock.advance(ms=1)
        await prune(broker)
        assert 480 <= (await broker.store.log()).floor <= 500


async def prune(broker: Broker) -> None:
    await broker.core.committer.drain()
    await run_retention(broker.core)
    assert await broker.store.inner.check() == []


# --------------------------------------------------------- the position never advances too far


@dataclass
class SessionModel:
    """What the model knows about a persistent client.

    sent: packet id -> (offset, QoS) of the unacknowledged messages on this connection.
    received: packet id -> offset of the messages answered with PUBREC, on any connection.
    acknowledged: the offsets for which the client ever sent PUBACK or PUBCOMP.
    lately: the offsets acknowledged on this connection.
    settled: the offsets whose acknowledgement is known to be committed.
    had: all offsets that the client received.
    qos0: filter -> the offset ranges [after, through] in which the subscription had QoS 0.
    """

    client_id: bytes
    client: Client | None = None
    sent: dict[int, tuple[int, int]] = field(default_factory=dict)
    received: dict[int, int] = field(default_factory=dict)
    acknowledged: set[int] = field(default_factory=set)
    lately: set[int] = field(default_factory=set)
    settled: set[int] = field(default_factory=set)
    had: set[int] = field(default_factory=set)
    qos0: dict[bytes, list[list[float]]] = field(default_factory=dict)


class Model:
    """A broker, two devices, and everything that was ever committed."""

    def __init__(self, broker: Broker, seed: int) -> None:
        self.broker = broker
        self.rng = random.Random(seed)  # noqa: S311 - it has to be repeatable
        self.log: dict[int, Entry] = {}
        self.offset_of: dict[bytes, int] = {}
        self.devices = [SessionModel(b"one"), SessionModel(b"two")]
        self.published = 0
        self.publisher: Client
        self._looked = 0
        self.steps: list[str] = []

    async def begin(self) -> None:
        self.publisher = await self.broker.connect(b"p", clean=True)

    # ------------------------------------------------------------------------------ steps

    async def step(self) -> None:
        device = self.rng.choice(self.devices)
        steps: list[tuple[int, Callable[[SessionModel], Awaitable[object]]]] = [
            (10, self.publish),
            (8, self.acknowledge),
            (6, self.look),
            (4, self.turns),
            (4, self.checkpoint),
            (4, self.connect),
            (3, self.subscribe),
            (1, self.unsubscribe),
            (2, self.leave),
            (2, self.settle),
            (2, self.prune),
            (1, self.crash),
        ]
        weights = [weight for weight, _ in steps]
        _, do = self.rng.choices(steps, weights)[0]
        self.steps.append(f"{do.__name__} {device.client_id.decode()}")
        await do(device)
        await self.certified()

    async def publish(self, _: SessionModel) -> None:
        for _n in range(self.rng.choice((1, 1, 3, 12))):
            self.published += 1
            topic = self.rng.choice(TOPICS)
            self.publisher.publish(topic, b"%d" % self.published, self.rng.choice((1, 1, 2)))
        if self.rng.random() < 0.5:
            for packet in await self.publisher.until_ping():
                if type(packet) is Pubrec:
                    self.publisher.send(Pubrel(packet.packet_id))

    async def look(self, device: SessionModel) -> list[Any]:
        """Read the packets that have arrived. Answer PUBREL, but not PUBLISH."""
        if device.client is None:
            return []
        packets = await device.client.until_ping()
        self.committed()
        for packet in packets:
            if type(packet) is Publish and packet.qos:
                offset = self.offset_of[packet.payload]  # so it was committed before (P2)
                assert offset not in device.settled, f"{offset} came again"
                device.had.add(offset)
                device.sent[packet.packet_id] = offset, packet.qos
            elif type(packet) is Pubrel:
                device.client.send(Pubcomp(packet.packet_id))
                if packet.packet_id in device.received:
                    device.lately.add(device.received.pop(packet.packet_id))
                    device.acknowledged |= device.lately
        return packets

    async def acknowledge(self, device: SessionModel) -> None:
        await self.look(device)
        if device.client is None:
            return
        ids = self.rng.sample(sorted(device.sent), self.rng.randint(0, len(device.sent)))
        for packet_id in ids:
            self.acknowledged(device, packet_id)

    def acknowledged(self, device: SessionModel, packet_id: int) -> None:
        assert device.client is not None
        offset, qos = device.sent.pop(packet_id)
        if qos == 2:
            device.received[packet_id] = offset
            device.client.send(Pubrec(packet_id))
        else:
            device.lately.add(offset)
            device.acknowledged.add(offset)
            device.client.send(Puback(packet_id))

    async def turns(self, _: SessionModel) -> None:
        for _n in range(self.rng.randint(1, 10)):
            await asyncio.sleep(0)

    async def checkpoint(self, _: SessionModel) -> None:
        self.broker.core._checkpoint()

    async def connect(self, device: SessionModel) -> None:
        """Connect. If the device is already online, this is a takeover."""
        device.sent.clear()
        device.lately.clear()
        await self.broker.core.committer.drain()
        before = await self.broker.store.inner.snapshot(device.client_id)
        device.client = await self.broker.connect(device.client_id)
        present = device.client.connack.session_present
        assert present <= (before is not None)
        assert present >= (before is not None and bool(before.subscriptions or before.claims))

    async def subscribe(self, device: SessionModel) -> None:
        if device.client is None:
            await self.connect(device)
        assert device.client is not None
        name = self.rng.choice(FILTERS)
        qos = self.rng.choice((0, 1, 1, 1, 2))
        committer, times = self.broker.core.committer, device.qos0.setdefault(name, [])
        if not qos:
            times.append([committer.last, math.inf])
        device.client.send(Subscribe(1, (SubscribeFilter(name, qos),)))
        while not any(type(p) is Suback for p in await self.look(device)):  # noqa: ASYNC110
            await asyncio.sleep(0)
        for time in times if qos else ():
            time[1] = min(time[1], committer.last)

    async def unsubscribe(self, device: SessionModel) -> None:
        if device.client is not None:
            device.client.send(Unsubscribe(2, (self.rng.choice(FILTERS),)))
            while not any(type(p) is Unsuback for p in await self.look(device)):  # noqa: ASYNC110
                await asyncio.sleep(0)

    async def leave(self, device: SessionModel) -> None:
        if device.client is not None:
            if self.rng.random() < 0.5:
                await device.client.disconnect()
            else:
                await device.client.cut()
            device.client = None

    async def settle(self, _: SessionModel) -> None:
        """Wait until everything that was acknowledged is on disk."""
        for device in self.devices:
            await self.look(device)
        await self.broker.core.committer.drain()
        for device in self.devices:
            if device.client is not None:
                device.settled |= device.lately

    async def prune(self, _: SessionModel) -> None:
        self.broker.clock.advance(ms=1)
        await run_retention(self.broker.core)

    async def crash(self, _: SessionModel) -> None:
        await self.broker.crash()
        self.committed()
        for device in self.devices:
            device.client = None
        await self.broker.start()
        self._looked = 0
        await self.begin()

    # ------------------------------------------------------------------------------- checks

    def committed(self) -> None:
        """Record the messages that were committed since the last call."""
        for batch in self.broker.store.applied[self._looked :]:
            for entry in batch.entries:
                self.log[entry.offset] = entry
                self.offset_of[entry.payload] = entry.offset
        self._looked = len(self.broker.store.applied)

    async def certified(self) -> None:
        """Check the invariant of the module docstring against the store."""
        floor = (await self.broker.store.inner.log()).floor  # first: a commit may come between
        snapshots = [await self.broker.store.inner.snapshot(d.client_id) for d in self.devices]
        self.committed()
        for device, snapshot in zip(self.devices, snapshots, strict=True):
            if snapshot is None:
                continue
            assert snapshot.loss is None
            claimed = {d.offset for claim in snapshot.claims for d in claim.deliveries}
            assert all(offset > floor for offset in claimed)
            for offset, entry in self.log.items():
                if not wants(device, snapshot, entry):
                    continue
                if offset <= snapshot.consumer.cursor:
                    assert offset in claimed or offset in device.acknowledged, offset
                else:
                    assert offset > floor, f"{offset} was pruned"

    async def finish(self) -> None:
        """Let all devices reconnect and acknowledge everything. The history must end up empty."""
        for device in self.devices:
            await self.connect(device)
        await self.publisher.until_ping()
        for device in self.devices:
            while not self.broker.is_idle(device.client_id):
                await self.look(device)
                for packet_id in list(device.sent):
                    self.acknowledged(device, packet_id)
                await asyncio.sleep(0)
        await self.certified()
        for device in self.devices:
            snapshot = await self.broker.snapshot(device.client_id)
            assert snapshot is not None
            wanted = {
                offset for offset, entry in self.log.items() if wants(device, snapshot, entry)
            }
            assert wanted <= device.had, f"{sorted(wanted - device.had)} never came"
            assert wanted <= device.acknowledged
        self.broker.core._checkpoint()
        self.broker.clock.advance(ms=1)
        await prune(self.broker)
        log = await self.broker.store.log()
        assert log.floor == log.head == max(self.log, default=0)


def wants(device: SessionModel, snapshot: Snapshot, entry: Entry) -> bool:
    return any(
        sub.qos
        and sub.from_offset < entry.offset
        and matches(sub.filter, entry.topic)
        and not any(after < entry.offset <= through for after, through in device.qos0[sub.filter])
        for sub in snapshot.subscriptions
    )


async def play(seed: int, backend: Backend | None, patch: pytest.MonkeyPatch) -> None:
    """Run the model once, with windows and reads so small that sessions lag."""
    rng = random.Random(seed)  # noqa: S311 - it has to be repeatable
    patch.setattr(subscriber, "AHEAD_MIN", rng.choice((1, 3, 256)))
    patch.setattr(replay, "RANGES_MAX", rng.choice((0, 5, 512)))
    patch.setattr(replay, "READ_ENTRIES_MAX", rng.choice((1, 3, 512)))
    window = rng.choice((1, 2, 5, 100))
    async with running(backend, max_inflight=window, max_connects_per_second=1e6) as broker:
        model = Model(broker, seed)
        await model.begin()
        try:
            for _ in range(STEPS):
                await model.step()
            model.steps.append("finish")
            await model.finish()
        except BaseException:
            print(f"seed {seed}, window {window}: " + ", ".join(model.steps))  # noqa: T201
            raise


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(40))
async def test_the_cursor_passes_only_settled_or_claimed_messages(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    await play(seed, Memory(None), monkeypatch)  # type: ignore[arg-type]


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(100, 104))
async def test_the_cursor_passes_only_settled_or_claimed_messages_on_disk(
    seed: int, backend: Backend, monkeypatch: pytest.MonkeyPatch
) -> None:
    await play(seed, backend, monkeypatch)


@pytest.mark.campaign
@pytest.mark.parametrize("seed", nightly_except(range(200, 205), range(200, 220)))
async def test_the_cursor_passes_only_settled_or_claimed_messages_under_eager_compaction(
    seed, monkeypatch
):
    Variant.use_sqlite(monkeypatch, compacts=True)
    await play(seed, None, monkeypatch)


@pytest.mark.timeout(900)
async def test_the_cursor_passes_only_settled_or_claimed_messages_with_many_seeds(
    monkeypatch: pytest.MonkeyPatch,
    long: bool,
) -> None:
    if not long:
        pytest.skip("with --long only")
    begin = random.SystemRandom().randrange(1 << 32)
    for seed in range(begin, begin + 1000):
        await play(seed, Memory(None), monkeypatch)  # type: ignore[arg-type]
