"""One connection of a program can neither fill the broker's memory nor stall its clients."""

import asyncio
import gc

import pytest

from broker_ext.attach import frames
from broker_ext.attach.greeting import LinkPurpose
from broker_ext.attach.link import LinkLost, ProgramLink
from broker_ext.attach.pacing import SLICE_BYTES, PacedReader
from broker_ext.attach.program_side.readers import refuse_request
from broker_ext.inline.publish_checks import encode_command, encode_publish
from tests.broker_ext.attach.programs import Host
from tests.support.waiting import until

LARGE = 200_000


@pytest.fixture
async def connect(broker):
    """Return both ends of a new connection."""
    links = []

    async def connect(purpose=LinkPurpose.WAIT):
        links.append(link := ProgramLink(refuse_request))
        return link, await Host.of(broker).connect(link, purpose=purpose)

    yield connect
    for link in links:
        link.close()


async def retain(broker):
    output, _ = encode_publish("large", bytes(LARGE), {"retain": True})
    await broker.core.publisher.publish(output)


async def test_unread_replies_wait_without_their_bytes_and_arrive_later(broker, connect):
    await retain(broker)
    link, of_broker = await connect()
    link._transport.pause_reading()
    request = frames.RetainedRequest("#")
    asking = asyncio.gather(*(link.ask(request, frames.RetainedReply) for _ in range(100)))
    await until(lambda: of_broker.is_congested)
    for _ in range(200):
        await asyncio.sleep(0)
    assert of_broker._transport.get_write_buffer_size() < 2 * LARGE
    other, _ = await connect()
    assert (await other.ask(request, frames.RetainedReply)).payloads
    link._transport.resume_reading()
    assert [len(one.payloads["large"]) for one in await asking] == [LARGE] * 100


@pytest.mark.parametrize("request_", [frames.OptionsRequest(), frames.RetainedRequest("#/bad")])
async def test_a_program_that_reads_no_replies_is_disconnected(
    broker, connect, monkeypatch, caplog, request_
):
    monkeypatch.setattr("broker_ext.attach.link.REQUESTS_MAX", 50)
    await retain(broker)
    link, of_broker = await connect()
    link._transport.pause_reading()
    for _ in range(20):
        link.tell(frames.RetainedRequest("#"))
    await until(lambda: of_broker.is_congested)
    for _ in range(60):
        link.tell(request_)
        await asyncio.sleep(0)
    await until(lambda: not (of_broker.is_open or of_broker.answering))
    assert "has not read 50 replies" in caplog.text


async def test_no_command_is_read_for_a_program_that_reads_no_replies(broker, connect, monkeypatch):
    await retain(broker)
    link, of_broker = await connect()
    link._transport.pause_reading()
    for _ in range(20):
        link.tell(frames.RetainedRequest("#"))
    await until(lambda: of_broker.is_congested)
    asked = []
    monkeypatch.setattr(
        broker.core.publisher, "command_status", lambda *ids, **_: asked.append(ids)
    )
    link.send(frames.CommandRequest("a", 0, for_reply=False), 1000)
    await until(lambda: 1000 in of_broker.answering)
    await asyncio.sleep(0)
    assert asked == []
    link.close()
    await until(lambda: not of_broker.answering)


async def test_a_burst_of_listings_takes_one_turn_each(connect, monkeypatch):
    turn, turns = 0, []
    monkeypatch.setattr(
        "broker_ext.attach.broker_side.requests.connected_clients",
        lambda _: turns.append(turn) or {},
    )
    link, _ = await connect()
    for _ in range(20):
        link.tell(frames.ClientsRequest())
    while len(turns) < 20:
        turn += 1
        await asyncio.sleep(0)
    assert len(set(turns)) == 20


async def test_a_subscription_asks_for_messages_once_at_a_time(connect):
    link, _ = await connect(LinkPurpose.SUBSCRIBE)
    await link.ask(frames.SubscribeRequest(1, ["s/#"], None), frames.SubscribeReply)
    link.tell(frames.TakeRequest(1))
    with pytest.raises(LinkLost):
        await link.ask(frames.TakeRequest(1), frames.TakeReply)


async def test_many_bytes_are_read_in_turns_and_in_order(monkeypatch):
    class Transport:
        is_paused, is_closing = False, bool

        def pause_reading(self):
            self.is_paused = True

        def resume_reading(self):
            self.is_paused = False

    monkeypatch.setattr("broker_ext.attach.pacing.TURN_S", 0)
    data, read, transport = bytes(range(256)) * 1000, bytearray(), Transport()
    reader = PacedReader(transport, read.extend)
    reader.feed(data)
    reader.feed(b"late")
    assert (len(read), transport.is_paused) == (SLICE_BYTES, True)
    await until(lambda: not transport.is_paused)
    assert read == data + b"late"


@pytest.mark.thorough
@pytest.mark.parametrize("end", ["cancel", "close"])
@pytest.mark.parametrize("kind", ["outcome", "reply", "take", "publish"])
async def test_an_abandoned_request_is_freed_without_the_garbage_collector(
    broker, connect, monkeypatch, kind, end
):
    """The broker collects seldom, and a web backend's calls time out all the time."""
    monkeypatch.setattr("broker_ext.attach.link.CANCELS_MAX", 7)
    command = encode_command("door", "open", id="a", expiry="1h", response_topic="r")
    await broker.core.publisher.publish(command)
    link, of_broker = await connect(LinkPurpose.SUBSCRIBE if kind == "take" else LinkPurpose.WAIT)
    requests = [frames.CommandRequest("a", 20, kind == "reply")] * 20
    if kind == "take":
        requests = list(map(frames.TakeRequest, range(20)))
        for feed in range(20):
            await link.ask(frames.SubscribeRequest(feed, ["s/#"], None), frames.SubscribeReply)
    if kind == "publish":  # as while the disk hangs
        monkeypatch.setattr(broker.core.router, "committed", asyncio.Event().wait)
        requests = [frames.PublishRequest(encode_command("b", "", expiry=9), wait=True)] * 20

    def tasks():
        found = (one for one in gc.get_objects() if type(one) is asyncio.Task)
        return sum(getattr(one.get_coro(), "__name__", "") == "_reply_to" for one in found)

    gc.collect()
    gc.disable()
    try:
        for number, request in enumerate(requests, 1000):
            link.send(request, number)
        await until(lambda: len(of_broker.answering) == 20)
        await asyncio.sleep(0)
        assert tasks() == 20
        for number in range(1000, 1020) if end == "cancel" else ():
            link.send(frames.CancelFrame(), number)
        if end == "close":
            link.close()
        await until(lambda: not of_broker.answering)
        await asyncio.sleep(0)
        assert tasks() == 0
    finally:
        gc.enable()
