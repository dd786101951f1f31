"""Interrupts a series of QoS 1 and 2 exchanges after each iteration of the event loop.

A conforming publisher and subscriber then reconnect and finish. QoS 2 messages must arrive exactly
once and in order, and QoS 1 messages at least once.
"""

import asyncio
from contextlib import suppress

import pytest

from broker_ext.wire import Puback, Pubcomp, Pubrec, Pubrel
from tests.support.mqtt import Broker, Client, running
from tests.support.receiver import Receiver

MESSAGES = [(b"1", 1), (b"2", 2), (b"3", 2), (b"4", 1), (b"5", 2)]


class Publisher:
    """Publishes ``MESSAGES``, and continues unfinished exchanges on a new connection.

    ``pending`` maps packet ids to (payload, QoS, whether PUBREC arrived), in order of sending.
    """

    def __init__(self) -> None:
        self.pending: dict[int, tuple[bytes, int, bool]] = {}
        self.left = list(enumerate(MESSAGES, 1))

    async def run(self, client: Client) -> None:
        for packet_id, (payload, qos, received) in self.pending.items():
            if received:
                client.send(Pubrel(packet_id))
            else:
                client.publish(b"a", payload, qos, packet_id=packet_id, dup=True)
        while self.left:
            packet_id, (payload, qos) = self.left.pop(0)
            self.pending[packet_id] = (payload, qos, False)
            client.publish(b"a", payload, qos, packet_id=packet_id)
        while self.pending:
            packet = await client.any()
            if type(packet) is Pubrec:
                payload, qos, _ = self.pending[packet.packet_id]
                self.pending[packet.packet_id] = (payload, qos, True)
                client.send(Pubrel(packet.packet_id))
            else:
                assert type(packet) in (Puback, Pubcomp), packet
                del self.pending[packet.packet_id]


async def stopped(*tasks: asyncio.Task[None]) -> None:
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.mark.thorough
@pytest.mark.parametrize("turns", range(36))
@pytest.mark.parametrize("how", ["subscriber", "publisher", "takeover", "crash", "stop"])
async def test_qos_guarantees_hold_after_an_interruption_at_any_loop_iteration(
    turns: int, how: str
) -> None:
    async with running() as broker:
        publisher, subscriber = Publisher(), Receiver()
        reading = await broker.subscriber(b"s", (b"#", 2))
        writing = await broker.connect(b"p")
        tasks = [
            asyncio.ensure_future(publisher.run(writing)),
            asyncio.ensure_future(subscriber.run(reading)),
        ]
        for _ in range(turns):
            await asyncio.sleep(0)
        await stopped(*tasks)
        if how in ("crash", "stop"):
            await (broker.crash_and_restart() if how == "crash" else broker.restart())
        if how == "subscriber":
            await reading.cut()
        if how == "publisher":
            await writing.cut()
        reading, writing = await broker.connect(b"s"), await broker.connect(b"p")
        assert reading.connack.session_present
        assert writing.connack.session_present or not turns  # the publisher had sent nothing yet
        listening = asyncio.ensure_future(subscriber.run(reading))
        await asyncio.wait_for(publisher.run(writing), 30)
        await broker.turns(lambda: broker.is_idle(b"s"))
        await stopped(listening)
        await reading.quiet()
        await check(broker, subscriber)


async def check(broker: Broker, subscriber: Receiver) -> None:
    taken = subscriber.payloads
    for payload, qos in MESSAGES:
        copies = taken.count(payload)
        # With QoS 1, a lost PUBACK on either connection can add one duplicate.
        assert copies == 1 if qos == 2 else 1 <= copies <= 3, taken
    firsts = list(dict.fromkeys(taken))
    assert [p for p in firsts if p in (b"2", b"3", b"5")] == [b"2", b"3", b"5"]
    history = await broker.history()
    assert [history.count(payload) for payload, qos in MESSAGES if qos == 2] == [1, 1, 1]
    assert await broker.unsettled(b"s") == []
    snapshot = await broker.snapshot(b"p")
    assert snapshot is not None
    assert snapshot.inbound == frozenset()
