"""A new subscription gets each retained message once, in order with other messages.

The tests publish, disconnect and crash while the retained messages are being sent.
"""

import pytest

from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel, Suback
from tests.storage.harness import Backend
from tests.support.mqtt import Broker, Client, running

COUNT = 60


async def retain(
    broker: Broker, *messages: tuple[bytes, bytes], qos: int | None = 1, count: int = 0
) -> None:
    """Retain ``messages``, or ``count`` numbered messages. ``qos=None`` cycles through 0 to 2."""
    sender = await broker.connect(clean=True)
    for number, (topic, payload) in enumerate(messages or numbered(count)):
        sender.publish(topic, payload, number % 3 if qos is None else qos, retain=True)
    await sender.until_ping()
    await broker.core.committer.drain()
    await sender.cut()


def numbered(count: int) -> list[tuple[bytes, bytes]]:
    return [(b"r/%04d" % number, b"%d" % number) for number in range(count)]


async def everything(broker: Broker, client: Client) -> list[Publish]:
    """Receive and acknowledge messages until the session is idle, and return the messages."""
    got: list[Publish] = []
    while True:
        packets = await client.until_ping()
        for packet in packets:
            if type(packet) is Publish:
                got.append(packet)
                if packet.qos:
                    answer = Puback if packet.qos == 1 else Pubrec
                    client.send(answer(packet.packet_id))
            elif type(packet) is Pubrel:
                client.send(Pubcomp(packet.packet_id))
        await broker.core.committer.drain()
        if not packets and broker.is_idle(client.client_id):
            return got


async def unacknowledged(broker: Broker, client: Client) -> list[Publish]:
    """Return the packets that arrive up to the end of pending commits, without acknowledging."""
    got = await client.until_ping()
    await broker.core.committer.drain()
    return got + await client.until_ping()


# ------------------------------------------------------------- published during the SUBSCRIBE


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("again", [False, True])
async def test_a_message_published_while_a_subscribe_is_saved_comes_once(
    durable_broker: Broker, qos: int, again: bool
) -> None:
    broker = durable_broker
    await retain(broker, (b"t", b"old"), (b"u", b"old"))
    publisher = await broker.connect(b"p", clean=True)
    client = await broker.connect(b"c")
    if again:
        await client.subscribe((b"+", 2))
        await client.payloads(2)
    gate = broker.store.hang_submit()
    client.send_subscribe((b"+", 2))
    await gate.reached.wait()
    publisher.publish(b"t", b"new", qos, retain=True)
    await publisher.quiet()
    gate.release()
    got: list[Publish] = []
    for packet in await client.until_ping():
        assert type(packet) in {Suback, Publish}
        if type(packet) is Publish:
            got.append(packet)
    got += await everything(broker, client)
    # A message published after the SUBSCRIBE arrives as a live message, without RETAIN.
    assert sorted((p.payload, p.retain) for p in got) == [(b"new", False), (b"old", True)]


async def test_retained_messages_come_before_what_was_published_after_the_subscribe(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await retain(broker, count=COUNT)
    client = await broker.connect(b"c")
    gate = broker.store.hang_submit()
    client.send_subscribe((b"r/#", 1))
    await gate.reached.wait()
    publisher = await broker.connect(b"p", clean=True)
    for number in range(COUNT):
        publisher.publish(b"r/%04d" % number, b"newer", 1)
    await publisher.quiet()
    gate.release()
    await client.next(Suback)
    got = await client.publishes(2 * COUNT)
    assert [p.retain for p in got] == [True] * COUNT + [False] * COUNT
    await client.quiet()


async def test_retained_messages_come_after_what_was_published_before_the_subscribe(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"c", (b"t", 1))
    await retain(broker, *((b"t", b"%d" % number) for number in range(300)))
    publisher = await broker.connect(b"p", clean=True)
    client = await broker.connect(b"c")
    client.send_subscribe((b"t", 1))
    got: list[Publish] = []
    while type(packet := await client.any()) is Publish:
        got.append(packet)
    assert len(got) == 100  # the window is full, and no more is acknowledged yet
    publisher.publish(b"t", b"300", 1)
    await publisher.next(Puback)
    client.send(*(Puback(packet.packet_id) for packet in got))
    got += await everything(broker, client)
    values = [(int(p.payload), p.retain) for p in got]
    assert values == [*((n, False) for n in range(300)), (299, True), (300, False)]


# ----------------------------------------------------------------------- interrupted delivery


@pytest.mark.thorough
@pytest.mark.parametrize("qos", [2, None])
@pytest.mark.parametrize("how", ["cut", "disconnect", "takeover", "restart", "crash"])
async def test_a_client_that_leaves_amid_retained_messages_gets_each_once(
    disk: Backend, monkeypatch: pytest.MonkeyPatch, how: str, qos: int | None
) -> None:
    monkeypatch.setattr("broker_ext.sessions.subscriber.AHEAD_MIN", 5)
    async with running(disk, max_inflight=10) as broker:
        await retain(broker, count=COUNT, qos=qos)
        client = await broker.subscriber(b"c", (b"r/+", 2))
        got = await client.publishes(15)
        left: list[Publish] = []
        while packets := await unacknowledged(broker, client):
            left += packets
        in_flight = {p.packet_id for p in left if p.qos}
        if how == "cut":
            await client.cut()
        elif how == "disconnect":
            await client.disconnect()
        elif how == "restart":
            await broker.restart()
        elif how == "crash":
            await broker.crash_and_restart()
        again = await broker.connect(b"c")
        after = await everything(broker, again)
        got += [p for p in left if not p.qos] + after
        assert all(p.retain for p in got)
        assert sorted(p.topic for p in got) == [b"r/%04d" % number for number in range(COUNT)]
        repeated = {p.packet_id for p in after if p.dup}
        if how == "crash":  # the store does not record which claimed messages were sent
            assert repeated >= in_flight
        else:
            assert repeated == in_flight


async def test_retained_messages_that_were_never_sent_come_without_dup(disk: Backend) -> None:
    async with running(disk, max_inflight=2) as broker:
        await retain(broker, count=10)
        client = await broker.subscriber(b"c", b"r/+")
        first = await client.publishes(2, ack=False)
        await client.quiet()
        for _ in range(2):  # also when they wait through a second connection
            await client.disconnect()
            client = await broker.connect(b"c")
            again = await client.publishes(2, ack=False)
            assert [(p.topic, p.packet_id, p.dup) for p in again] == [
                (p.topic, p.packet_id, True) for p in first
            ]
        for packet in again:
            client.send(Puback(packet.packet_id))
        rest = await client.publishes(8)
        assert [(p.topic, p.dup) for p in rest] == [(b"r/%04d" % n, False) for n in range(2, 10)]
        await client.quiet()
        snapshot = await broker.snapshot(b"c")
        assert snapshot is not None
        assert (snapshot.claims, snapshot.copies) == ((), {})


@pytest.mark.promise("P5")
async def test_a_large_retained_message_is_resent_unchanged_after_it_was_replaced(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await retain(broker, (b"t", b"old" * 1000), (b"u", b"gone" * 1000), qos=2)
    client = await broker.subscriber(b"c", (b"+", 2))
    before = await client.publishes(2, ack=False)
    await retain(broker, (b"t", b"new" * 1000), (b"u", b""))
    await broker.crash_and_restart()
    again = await broker.connect(b"c")
    after = await everything(broker, again)
    assert [(p.payload, p.packet_id, p.dup) for p in after[:2]] == [
        (p.payload, p.packet_id, True) for p in before
    ]
    assert [p.payload for p in after[2:]] == [b"new" * 1000, b""]


# ------------------------------------------------------------------------- clean sessions


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("removed", [b"", b"r/+", b"s", b"t"])
async def test_a_clean_session_with_a_full_window_gets_retained_and_live_in_order(
    disk: Backend, qos: int, removed: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker_ext.sessions.sender.STALL_S", 3600)
    async with running(disk, max_inflight=2) as broker:
        await retain(broker, *numbered(5), (b"s", b"s"), (b"t", b"t"))
        client, sender = await broker.connect(clean=True), await broker.connect(clean=True)

        async def publish(payload: bytes, qos: int) -> None:
            sender.publish(b"live", payload, qos)
            await unacknowledged(broker, sender)

        await client.subscribe((b"live", 2))
        for _ in range(2):
            await publish(b"fills the window", 1)
        first = await client.publishes(2, ack=False)
        await client.subscribe((b"r/+", 2))
        await publish(b"after r", qos)
        await client.subscribe((b"s", 2))
        await client.subscribe((b"t", 2))
        await publish(b"after t", qos)
        if removed:
            await client.unsubscribe(removed)
        for packet in first:
            client.send(Puback(packet.packet_id))
        parts = [
            (b"queued before the UNSUBSCRIBE", [b"0"]),
            (b"r/+", [b"1", b"2", b"3", b"4"]),
            (b"live", [b"after r"]),
            (b"s", [b"s"]),
            (b"t", [b"t"]),
            (b"live", [b"after t"]),
        ]
        expected = [one for name, payloads in parts if name != removed for one in payloads]
        assert await client.payloads(len(expected)) == expected
        await client.quiet()


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_live_message_waits_until_the_retained_scan_has_finished(
    broker: Broker, qos: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("broker_ext.sessions.sender.STALL_S", 3600)
    monkeypatch.setattr("broker_ext.history.retained.LOOKS_MAX", 5)
    await retain(broker, count=COUNT)
    client = await broker.connect(clean=True)
    await client.subscribe((b"r/+", qos))
    client.publish(b"r/live", b"live", 0)
    assert await client.payloads(COUNT + 1) == [*dict(numbered(COUNT)).values(), b"live"]
