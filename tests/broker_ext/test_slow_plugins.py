"""A topic plugin that is slow about a PUBLISH loses and repeats nothing."""

import asyncio

import pytest

from broker_ext.wire import Connack, Disconnect, Pubcomp, Publish, Pubrec, Pubrel
from tests.support.mqtt import Hooks, will


@pytest.fixture
def answers(monkeypatch):
    """Each release lets the plugin allow one PUBLISH."""
    semaphore = asyncio.Semaphore(0)
    monkeypatch.setattr(Hooks, "may_publish", lambda *_: semaphore.acquire())
    return semaphore


async def test_a_qos_2_message_that_is_resent_on_a_timeout_arrives_once(broker, answers):
    reader = await broker.subscriber(b"reader", (b"t", 0), clean=True)
    device = await broker.connect(b"device")
    broker.session(b"device").peer.hooks.slow = True
    device.send(Publish(4, b"t", 1, b"once"), Publish(12, b"t", 1, b"once"))
    answers.release()
    await device.next(Pubrec)
    device.send(Pubrel(1))
    got = await device.until_ping()
    answers.release()
    while len(got) < 2:
        got.append(await device.any())
    assert {type(packet) for packet in got} == {Pubrec, Pubcomp}
    assert [packet.payload for packet in await reader.until_ping()] == [b"once"]


async def test_a_takeover_waits_for_a_client_that_left_behind_a_full_inbox(broker, answers):
    reader = await broker.subscriber(b"reader", (b"t/#", 0), clean=True)
    camera = await broker.connect(b"camera", will=will(b"t/will", qos=0))
    older = broker.session(b"camera").peer
    older.hooks.slow = True
    camera.send(Publish(0, b"t/image", 0, bytes(300_000)))
    await broker.turns(lambda: older.channel.paused)
    camera.send(Disconnect())
    await camera.close()
    again = await broker.dial()
    again.send(again.connect_packet(b"camera"))
    got = [packet for _ in range(5) for packet in await reader.until_ping()]
    answers.release()
    await again.next(Connack)
    await broker.core.wills.settle()
    assert [packet.topic for packet in got + await reader.until_ping()] == [b"t/image"]
