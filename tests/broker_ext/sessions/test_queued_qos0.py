"""``queue_qos0``: QoS 0 messages are queued for offline sessions, and arrive at most once.

Many tests add the offline session "other", which makes the broker store every matching message.
"""

import asyncio
from collections.abc import Sequence

import pytest

from broker_ext.config.filters import FilterRule
from broker_ext.sessions.client import ENDED
from broker_ext.wire import Properties, Puback, Publish, Suback
from broker_ext.wire.properties import Property
from storage.api import Acquire
from tests.support.mqtt import Broker, Client, running
from tests.support.retention import run_retention

LARGE = [b"%d " % n + bytes(60_000) for n in range(200)]
"""Enough data to fill a client's socket and the broker's write buffer."""


def numbered(count: int, start: int = 0) -> list[bytes]:
    return [b"%d" % n for n in range(start, start + count)]


async def publish(publisher: Client, *payloads: bytes, topic: bytes = b"t") -> None:
    """Publish with QoS 0, and wait until the broker has handled the messages."""
    await publisher.deliver(topic, *payloads, qos=0)
    await publisher.quiet()


async def publish_large(publisher: Client) -> None:
    for start in range(0, len(LARGE), 50):
        await publish(publisher, *LARGE[start : start + 50])
        await publisher.broker.core.committer.drain()


def payloads_and_qos(packets: Sequence[object]) -> list[tuple[bytes, int]]:
    """Return the payload and QoS of each PUBLISH, and assert that DUP is not set."""
    assert all(type(packet) is Publish and not packet.dup for packet in packets)
    return [(packet.payload, packet.qos) for packet in packets]  # type: ignore[attr-defined]


def with_qos0(*payloads: bytes) -> list[tuple[bytes, int]]:
    return [(payload, 0) for payload in payloads]


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("restart", ["", "restart", "crash_and_restart"])
@pytest.mark.promise("P18")
async def test_an_offline_client_gets_queued_qos_0_once(
    durable_broker: Broker, qos: int, restart: str
) -> None:
    broker = durable_broker
    await broker.offline_session(b"dev", (b"t/+", qos))
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, *numbered(3), topic=b"t/1")
    await publisher.deliver(b"t/1", b"sure", qos=1)
    await publish(publisher, *numbered(2, 3), topic=b"t/2")
    await broker.core.committer.drain()
    if restart:
        await getattr(broker, restart)()
    device = await broker.connect(b"dev")
    got = [(packet.payload, packet.qos) for packet in await device.publishes(6)]
    assert sorted(got) == sorted([*with_qos0(*numbered(5)), (b"sure", 1)])
    assert [payload for payload, qos in got if not qos] == numbered(5)
    assert broker.core.metrics.queued_qos0 == 5
    await device.quiet()
    await device.disconnect()
    device = await broker.connect(b"dev")
    await device.quiet()


async def test_an_online_client_gets_qos_0_once_whether_or_not_it_is_stored(broker: Broker) -> None:
    device = await broker.subscriber(b"dev", b"t", (b"#", 2))
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, *numbered(5))
    assert payloads_and_qos(await device.publishes(5)) == with_qos0(*numbered(5))
    assert await broker.history() == []
    await broker.offline_session(b"other", b"t")  # from now on, the messages are stored
    await publish(publisher, *numbered(5))
    assert payloads_and_qos(await device.publishes(5)) == with_qos0(*numbered(5))
    assert await broker.history() == numbered(5)
    await device.disconnect()
    await broker.restart()
    device = await broker.connect(b"dev")
    await device.quiet()


@pytest.mark.promise("P18")
async def test_stored_qos_0_keeps_its_place_behind_a_stalled_client() -> None:
    async with running(max_inflight=1) as broker:
        await broker.offline_session(b"other", b"t")
        device = await broker.subscriber(b"dev", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        await publisher.deliver(b"t", *numbered(3), qos=1)
        await publish(publisher, b"waits")
        assert payloads_and_qos(await device.publishes(1, ack=False)) == [(b"0", 1)]
        await device.disconnect()
        await publish(publisher, b"missed")
        device = await broker.connect(b"dev")
        assert await device.payloads(5) == [*numbered(3), b"waits", b"missed"]
        await device.quiet()


@pytest.mark.parametrize("leaves", ["", "amid", "behind"])
@pytest.mark.parametrize("gains", [b"t/+", b"t/1"])
async def test_a_subscription_that_overlaps_one_with_qos_0_neither_loses_nor_repeats(
    gains: bytes, leaves: str
) -> None:
    """A message arrives while the SUBSCRIBE is being committed and the session is lagging."""
    async with running(max_inflight=1) as broker:
        await broker.offline_session(b"other", b"t/1")
        await broker.offline_session(b"dev", b"x", (b"t/+", 0))
        publisher = await broker.connect(b"pub", clean=True)
        await publisher.deliver(b"x", *numbered(3))
        await publish(publisher, b"queued", topic=b"x")
        device = await broker.connect(b"dev")
        assert payloads_and_qos(await device.publishes(1, ack=False)) == [(b"0", 1)]
        gate = broker.store.hang_submit()
        device.send_subscribe((gains, 1))
        await gate.reached.wait()
        await publish(publisher, b"amid", topic=b"t/1")
        assert broker.session(b"dev").subscriber.cursor.catches_up
        if leaves == "amid":
            await device.cut()
            await broker.turns(lambda: b"dev" not in broker.core.registry.owners)
        gate.release()
        if leaves != "amid":
            await device.next(Suback)
        if leaves:
            await device.cut()
            device = await broker.connect(b"dev")
            assert await device.payloads(5) == [*numbered(3), b"queued", b"amid"]
        else:
            device.send(Puback(1))
            assert await device.payloads(4) == [*numbered(2, 1), b"queued", b"amid"]
        await device.quiet()
        await publish(publisher, b"new", topic=b"t/1")
        assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"new")


@pytest.mark.promise("P18")
async def test_delivered_qos_0_is_not_repeated_after_a_crash(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"other", b"t")  # makes the broker store QoS 0
    device = await broker.subscriber(b"dev", b"t")
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, b"had")
    assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"had")
    await broker.core.committer.drain()
    await broker.crash_and_restart()
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, b"missed")
    await broker.core.committer.drain()
    await broker.crash_and_restart()
    device = await broker.connect(b"dev")
    assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"missed")
    other = await broker.connect(b"other")
    assert payloads_and_qos(await other.publishes(2)) == with_qos0(b"had", b"missed")
    for client in (device, other):
        await client.quiet()


@pytest.mark.promise("P18")
@pytest.mark.parametrize("subscribes", [False, True])
async def test_qos_0_queued_behind_a_full_window_survives_a_crash(
    disk, *, subscribes: bool
) -> None:
    async with running(disk, max_inflight=2) as broker:
        await broker.offline_session(b"dev", b"t", (b"zero", 0))
        publisher = await broker.connect(b"pub", clean=True)
        for payload in numbered(20):
            await publish(publisher, payload)
            await publisher.deliver(b"t", b"sure")
        device = await broker.connect(b"dev")
        first = await device.publishes(4, ack=False)
        if subscribes:
            await device.subscribe(b"new")
        await publish(publisher, b"20")
        await broker.core.committer.drain()
        await broker.crash_and_restart()
        device = await broker.connect(b"dev")
        later = await device.publishes(39)
        assert [p.payload for p in (*first, *later) if not p.qos] == numbered(21)
        await device.quiet()


@pytest.mark.promise("P18")
async def test_a_backlog_is_sent_after_the_commit_of_the_cursor(broker: Broker) -> None:
    await broker.offline_session(b"other", b"t")
    await broker.offline_session(b"dev", b"t")
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, b"queued")
    await broker.core.committer.drain()
    acquire = broker.store.hang_submit()
    connecting = asyncio.ensure_future(broker.connect(b"dev"))
    await acquire.reached.wait()
    advance = broker.store.hang_submit()
    acquire.release()
    device = await connecting
    await advance.reached.wait()
    await device.quiet()
    await publish(publisher, b"live")
    broker.session(b"dev").subscriber.sender._overtake()
    await device.quiet()
    await device.cut()
    await broker.turns(lambda: b"dev" not in broker.core.registry.owners)
    advance.release()
    device = await broker.connect(b"dev")
    assert payloads_and_qos(await device.publishes(2)) == with_qos0(b"queued", b"live")
    assert broker.core.metrics.dropped_qos0 == 0


async def test_a_take_over_neither_loses_nor_repeats(broker: Broker) -> None:
    await broker.offline_session(b"other", b"t")
    device = await broker.subscriber(b"dev", b"t")
    publisher = await broker.connect(b"pub", clean=True)
    got: list[object] = []
    for n in range(20):
        await publish(publisher, b"%d" % n)
        newer = await broker.connect(b"dev")
        await device.closed()
        got += device._packets
        device = newer
    got += await device.until_ping()
    assert payloads_and_qos(got) == with_qos0(*numbered(20))


async def test_unsent_qos_0_stays_queued_for_the_next_connection(broker: Broker) -> None:
    """The specification would allow dropping these messages, but the broker keeps them."""
    await broker.offline_session(b"dev", b"t")
    publisher = await broker.connect(b"pub", clean=True)
    await publish_large(publisher)
    device = await broker.connect(b"dev")
    session = broker.session(b"dev")
    await broker.turns(lambda: session.peer.congested)
    await publish(publisher, b"meanwhile")
    assert session.subscriber.cursor.catches_up
    await device.cut()
    await broker.turns(lambda: b"dev" not in broker.core.registry.owners)
    sent = broker.core.metrics.queued_qos0
    assert 0 < sent < len(LARGE)
    await publish(publisher, b"later")
    device = await broker.connect(b"dev")
    got = await device.publishes(len(LARGE) - sent + 2)
    assert payloads_and_qos(got) == with_qos0(*LARGE[sent:], b"meanwhile", b"later")
    await device.quiet()


async def test_a_backlog_waits_for_a_client_that_does_not_read(broker: Broker) -> None:
    """P12: the broker reads only as much of the backlog as fills the socket."""
    await broker.offline_session(b"dev", b"t")
    publisher = await broker.connect(b"pub", clean=True)
    await publish_large(publisher)
    device = await broker.connect(b"dev")
    session = broker.session(b"dev")
    await broker.turns(lambda: session.peer.congested)
    for _ in range(100):
        await publisher.quiet()
    assert session.subscriber.cursor.catches_up
    assert session.subscriber.cursor.reading is None
    assert 0 < broker.core.metrics.queued_qos0 < len(LARGE)
    await publish(publisher, b"last")
    assert payloads_and_qos(await device.publishes(len(LARGE) + 1)) == with_qos0(*LARGE, b"last")
    assert broker.core.metrics.dropped_qos0 == 0
    assert not session.subscriber.cursor.catches_up


@pytest.mark.promise("P18")
async def test_qos_0_is_delivered_but_not_queued_while_the_store_is_full() -> None:
    """P11: a failing store does not delay QoS 0 for online clients."""
    async with running(commit_bytes_max=100_000) as broker:
        await broker.offline_session(b"dev", b"t")
        here = await broker.subscriber(b"here", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        broker.store.fill()
        await publish(publisher, b"kept")
        await broker.turns(lambda: broker.core.committer.failing_since is not None)
        lost = [b"%d " % n + bytes(5000) for n in range(40)]
        await publish(publisher, *lost)
        assert payloads_and_qos(await here.publishes(41)) == with_qos0(b"kept", *lost)
        broker.store.heal()
        await broker.core.committer.drain()
        await publish(publisher, b"kept, too")
        device = await broker.connect(b"dev")
        assert payloads_and_qos(await device.publishes(2)) == with_qos0(b"kept", b"kept, too")


@pytest.mark.promise("P12")
@pytest.mark.parametrize(("size", "count"), [(50, 200), (60_000, 2)])
async def test_a_busy_store_slows_its_publishers_down_and_drops_nothing(size, count):
    async with running(commit_bytes_max=100_000) as broker:
        names = numbered(20)
        await broker.offline_session(b"dev", b"#")
        publishers = [await broker.connect(name, clean=True) for name in names]
        peers = [broker.session(name).peer for name in names]
        gate = broker.store.hang_submit()
        payloads = [number + bytes(size) for number in numbered(count)]
        for publisher in publishers:
            for payload in payloads:
                publisher.publish(publisher.client_id, payload, 0)
        await broker.turns(lambda: all(p.channel.paused or p.published == count for p in peers))
        assert broker.core.committer.waiting_bytes < 250_000
        gate.release()
        await broker.turns(lambda: all(peer.published == count for peer in peers))
        assert broker.core.metrics.dropped_qos0 == 0
        got = await (await broker.connect(b"dev")).publishes(len(names) * count)
        for name in names:
            assert [one.payload for one in got if one.topic == name] == payloads


@pytest.mark.parametrize("size", [50, 2000, 50_000])
async def test_a_publisher_may_leave_and_return_while_the_store_is_busy(size):
    async with running(commit_bytes_max=100_000) as broker:
        await broker.offline_session(b"dev", b"t")
        await broker.offline_session(b"archive", b"up")
        sensor = await broker.connect(b"sensor", clean=True)
        camera = await broker.connect(b"camera", clean=True)
        gate = broker.store.hang_submit()
        camera.publish(b"up", bytes(100_000))
        await broker.turns(lambda: broker.core.committer.is_crowded)
        payloads = [number + bytes(size) for number in numbered(3)]
        for payload in payloads:
            sensor.publish(b"t", payload, 0)
            await asyncio.sleep(0.01)
        leaving = asyncio.create_task(sensor.disconnect())
        returning = asyncio.create_task(broker.connect(b"sensor", clean=True))
        await asyncio.sleep(0.05)
        gate.release()
        await publish(await returning, b"last")
        leaving.cancel()
        device = await broker.connect(b"dev")
        assert payloads_and_qos(await device.publishes(4)) == with_qos0(*payloads, b"last")


@pytest.mark.promise("P11")
@pytest.mark.parametrize("size", [50, 5000])
async def test_qos_0_is_delivered_but_not_queued_while_a_commit_hangs(size, monkeypatch):
    monkeypatch.setattr("storage.commit.stall.STALL_S", 0.05)
    async with running(commit_bytes_max=100_000) as broker:
        committer = broker.core.committer
        await broker.offline_session(b"dev", b"t", b"up")
        here = await broker.subscriber(b"here", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        camera = await broker.connect(b"camera", clean=True)
        gate = broker.store.hang_submit()
        camera.publish(b"up", bytes(100_000))
        await broker.turns(lambda: committer.is_crowded)
        for number in numbered(20):
            publisher.publish(b"t", number + bytes(size), 0)
            assert payloads_and_qos(await here.publishes(1)) == with_qos0(number + bytes(size))
        assert committer.waiting_bytes < 101_000
        assert broker.core.metrics.dropped_qos0 >= 19
        gate.release()
        await committer.drain()
        last = committer.last
        await publish(publisher, b"kept")
        assert committer.last == last + 1


@pytest.mark.promise("P12")
async def test_a_plugin_that_cannot_be_paused_does_not_fill_the_memory(broker):
    await broker.offline_session(b"dev", b"t")
    broker.store.hang_submit()
    payload = bytes(1 << 20)
    for _ in range(60):
        await broker.core.router.publish_and_wait(b"t", payload, 0)
    assert (broker.core.committer.last, broker.core.metrics.dropped_qos0) == (48, 12)
    await broker.crash_and_restart()


@pytest.mark.promise("P18")
async def test_pruned_qos_0_does_not_reset_the_session() -> None:
    async with running(max_messages=5) as broker:
        await broker.offline_session(b"dev", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        await publish(publisher, *numbered(50))
        await broker.core.committer.drain()
        await run_retention(broker.core)
        await broker.restart(max_messages=5)
        device = await broker.connect(b"dev")
        assert device.connack.session_present
        assert payloads_and_qos(await device.publishes(5)) == with_qos0(*numbered(5, 45))


@pytest.mark.parametrize("restart", [False, True])
async def test_keep_latest_never_replaces_qos_1_with_qos_0(*, restart: bool) -> None:
    """The QoS 0 message may be lost, and then the client would get neither message."""
    rules = (FilterRule(b"t", keep_latest=True),)
    async with running(filters=rules) as broker:
        await broker.offline_session(b"dev", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        await publish(publisher, b"before")
        await publisher.deliver(b"t", b"old", b"sure")
        await publish(publisher, b"after")
        if restart:
            await broker.restart()
        device = await broker.connect(b"dev")
        got = await device.publishes(2, ack=False)
        assert sorted(payloads_and_qos(got)) == [(b"after", 0), (b"sure", 1)]
        await broker.crash_and_restart()
        device = await broker.connect(b"dev")
        assert [p.payload for p in await device.publishes(1)] == [b"sure"]
        await device.quiet()


async def test_queued_qos_0_expires() -> None:
    rules = (FilterRule(b"short", expire_after_ms=5000),)
    async with running(filters=rules) as broker:
        await broker.offline_session(b"dev", b"#")
        publisher = await broker.connect(b"pub", clean=True, version=5)
        soon = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 3),))
        publisher.publish(b"own", b"over", 0, properties=soon)
        publisher.publish(b"short", b"over", 0)
        publisher.publish(b"long", b"kept", 0)
        await publisher.quiet()
        broker.clock.advance(ms=5001)
        device = await broker.connect(b"dev")
        assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"kept")
        await device.quiet()
        assert broker.core.metrics.expired_messages == 2


async def test_qos_0_is_queued_only_for_subscriptions_with_qos_1_or_2(broker: Broker) -> None:
    await broker.offline_session(b"dev", (b"zero", 0), (b"one", 1))
    publisher = await broker.connect(b"pub", clean=True)
    for topic in (b"zero", b"one", b"none", b"$SYS/x"):
        broker.core.router.publish(topic, topic, 0)
    await publish(publisher, b"other", topic=b"other")
    assert await broker.history() == [b"one"]
    device = await broker.connect(b"dev")
    assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"one")
    await device.subscribe((b"none", 1), (b"other", 1), (b"zero", 1))
    await device.quiet()


async def test_a_new_subscription_gets_no_earlier_qos_0(broker: Broker) -> None:
    await broker.offline_session(b"other", b"#")
    await broker.offline_session(b"dev", b"a")
    publisher = await broker.connect(b"pub", clean=True)
    await publish(publisher, b"a", topic=b"a")
    await publish(publisher, b"b", topic=b"b")
    device = await broker.connect(b"dev")
    device.send_subscribe(b"b")  # while the session is still reading its backlog
    got = await device.until_ping()
    await broker.core.committer.drain()
    got += await device.until_ping()
    assert payloads_and_qos([p for p in got if type(p) is not Suback]) == with_qos0(b"a")


async def test_qos_0_is_not_queued_for_groups_or_history_readers() -> None:
    """They skip QoS 0 messages even if these are stored for an offline session."""
    async with running(history_filters=("t",)) as broker:
        member = await broker.subscriber(b"member", b"$share/g/t")
        publisher = await broker.connect(b"pub", clean=True)
        await publish(publisher, b"live")
        assert payloads_and_qos(await member.publishes(1)) == with_qos0(b"live")
        await member.disconnect()
        async with broker.core.history.subscribe("t") as reader:
            await publish(publisher, b"lost")
            assert await broker.history() == []
            await broker.offline_session(b"dev", b"t")
            await publish(publisher, b"kept")
            assert await broker.history() == [b"kept"]
            await publisher.deliver(b"t", b"sure")
            assert (await anext(reader)).payload == b"sure"
        member = await broker.connect(b"member")
        assert payloads_and_qos(await member.publishes(1)) == [(b"sure", 1)]
        await member.quiet()


async def test_the_acl_applies_to_queued_qos_0(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"#")
    publisher = await broker.connect(b"pub", clean=True)
    for topic in (b"open", b"secret"):
        await publish(publisher, topic, topic=topic)
    broker.core.router.checks_acl = True
    device = await broker.connect(b"dev")
    assert payloads_and_qos(await device.publishes(1)) == with_qos0(b"open")
    await device.quiet()


async def test_subscription_options_apply_to_queued_qos_0(broker: Broker) -> None:
    """Retain As Published, No Local, a Subscription Identifier, and the client's largest packet."""
    device = await broker.connect(b"dev", version=5)
    identifier = Properties(((Property.SUBSCRIPTION_IDENTIFIER, 7),))
    # QoS 1, No Local, Retain As Published
    await device.subscribe((b"#", 0x0D), properties=identifier)
    await device.disconnect()
    transient = await broker.connect(b"dev/2", version=5, clean=True)
    transient.publish(b"t", b"retained", 0, retain=True)
    await publish(transient, b"plain", bytes(100))
    broker.core.router.publish(b"t", b"own", 0, origin=b"dev")
    device = await broker.connect(
        b"dev", version=5, properties=Properties(((Property.MAXIMUM_PACKET_SIZE, 50),))
    )
    first, second = await device.publishes(2)
    assert (first.payload, first.retain) == (b"retained", True)
    assert (second.payload, second.retain) == (b"plain", False)
    assert first.properties == second.properties == identifier
    await device.quiet()
    assert broker.core.metrics.too_large == 1


async def test_queue_qos0_false_neither_stores_nor_replays_qos_0() -> None:
    async with running(queue_qos0=False) as broker:
        await broker.offline_session(b"dev", b"t")
        publisher = await broker.connect(b"pub", clean=True)
        await publish(publisher, b"lost")
        assert await broker.history() == []
        device = await broker.connect(b"dev")
        await device.quiet()
        await device.disconnect()
        await broker.restart(queue_qos0=True)
        publisher = await broker.connect(b"pub", clean=True)
        await publish(publisher, b"kept")
        await broker.restart(queue_qos0=False)
        device = await broker.connect(b"dev")
        await device.quiet()


async def test_a_live_session_saves_its_position_with_each_stored_message(broker: Broker) -> None:
    await broker.offline_session(b"other", b"t")
    device = await broker.subscriber(b"dev", b"t")
    for offset, qos_levels in ((1, [0]), (3, [0, 1]), (4, [0]), (7, [0, 0, 0])):
        for qos in qos_levels:
            broker.core.router.publish(b"t", b"m", qos)
        assert payloads_and_qos(await device.publishes(len(qos_levels))) == [
            (b"m", q) for q in qos_levels
        ]
        await device.quiet()
        await broker.core.committer.drain()
        stored = await broker.store.snapshot(b"dev")
        assert (stored.consumer.cursor, stored.claims) == (offset, ())


@pytest.mark.promise("P18")
async def test_a_position_is_not_undone_by_an_earlier_write_of_its_commit(broker: Broker) -> None:
    await broker.offline_session(b"other", b"t")
    device = await broker.subscriber(b"dev", b"t")
    record = broker.session(b"dev").client.record
    broker.core.router.publish(b"t", b"first", 0)
    record.save_position(lazy=True)
    record.collect()
    broker.core.router.publish(b"t", b"second", 0)
    await device.publishes(2)
    await broker.core.committer.drain()
    assert (await broker.store.snapshot(b"dev")).consumer.cursor == 2


@pytest.mark.promise("P3")
async def test_a_session_ends_if_the_store_refuses_its_position(broker: Broker) -> None:
    await broker.offline_session(b"other", b"t")
    await broker.subscriber(b"dev", b"t")
    client = broker.session(b"dev").client
    await broker.core.committer.apply(Acquire(b"dev", bytes(16), b"", broker.clock.now_ms()))
    broker.core.router.publish(b"t", b"m", 0)
    await broker.turns(lambda: client.state is ENDED)
    assert broker.core.metrics.fenced


@pytest.mark.parametrize("commands", [2, 5])
@pytest.mark.parametrize("queued_bytes", [1, 1 << 20])
async def test_live_qos_0_does_not_overtake_stored_qos_0(monkeypatch, commands, queued_bytes):
    monkeypatch.setattr("broker_ext.sessions.sender.STALL_S", 0.001)
    async with running(max_inflight=1, max_queued_bytes=queued_bytes) as broker:
        await broker.offline_session(b"other", b"t")
        device = await broker.subscriber(b"dev", b"t", b"cmd")
        publisher = await broker.connect(b"pub", clean=True)
        await publisher.deliver(b"cmd", *numbered(commands))
        (first,) = await device.publishes(1, ack=False)
        await publish(publisher, b"old")
        await broker.connect(b"other", clean=True)  # nobody is offline any more
        await publish(publisher, b"new")
        await asyncio.sleep(0.1)
        monkeypatch.setattr("broker_ext.sessions.sender.STALL_S", 3600)  # a commit is no stall
        await asyncio.sleep(0.01)
        device.send(Puback(first.packet_id))
        assert await device.payloads(commands + 1) == [*numbered(commands - 1, 1), b"old", b"new"]
