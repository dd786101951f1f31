"""Frames arrive in any pieces, and a bad frame ends only its own connection."""

import asyncio
import random
from contextlib import suppress

import pytest

from broker_ext.attach import frames
from broker_ext.attach.link import ProgramLink
from broker_ext.inline.publish_checks import encode_output
from storage.api import Entry
from tests.broker_ext.attach.programs import Host
from tests.broker_ext.inline.programs import Readings, dead_letters, idle, publish
from tests.support.waiting import until

SAMPLES = [
    frames.PublishRequest(encode_output("a/b", b"\xff\x00", user_properties={"k": "v"}), wait=True),
    frames.CallReply(None, [(0, None), (1, b"reject()")], [(2, encode_output("out", "on"))]),
    frames.LoginRequest("alice", "secret", "lamp"),
    frames.AliveFrame(),
]
STREAM = b"".join(frames.encode_frame(*pair) for pair in enumerate(SAMPLES))


def publishing(*fields):
    return frames.encode_frame(1, frames.PublishRequest((Entry(0, *fields), 0), wait=True))


@pytest.mark.parametrize("size", [1, 7, len(STREAM)])
def test_frames_arrive_in_pieces(size):
    decoder = frames.FrameDecoder()
    pieces = (STREAM[at : at + size] for at in range(0, len(STREAM), size))
    assert [one for piece in pieces for one in decoder.feed(piece)] == list(enumerate(SAMPLES))


def test_damaged_bytes_raise_only_bad_frame(seed):
    chance, survived = random.Random(seed), 0  # noqa: S311
    for _ in range(2000):
        damaged = bytearray(STREAM)
        damaged[chance.randrange(len(STREAM))] = chance.randrange(256)
        with suppress(frames.BadFrame):
            frames.FrameDecoder().feed(damaged)
            survived += 1
    assert survived < 1500


@pytest.mark.parametrize(
    "data",
    [
        frames.HEADER.pack(frames.BODY_BYTES_MAX + 1, 1),
        frames.HEADER.pack(6, 1) + b"secret",
        frames.encode_frame(1, SAMPLES[2]),
        frames.encode_frame(1, frames.ClientsRequest()) * 2,
        publishing(b"s/#", b"secret", 1),
        publishing(b"s/1", b"secret", -1),
        publishing(b"s/1", b"secret", 1, 0, b"", 0, b"\x03\xff"),
    ],
    ids=["large", "malformed", "direction", "number", "topic", "qos", "property"],
)
async def test_a_bad_frame_ends_only_its_own_connection(broker, data, caplog):
    host, readings, link = Host.of(broker), Readings(), ProgramLink(None)
    program = await host.start(readings.store)
    await host.connect(link)
    link._transport.write(data)
    await until(link.lost.is_set)
    await publish(broker, 1)
    await idle(broker)
    assert (len(readings.calls), program.link.is_open) == (1, True)
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    "reply",
    [
        frames.LinkReply(),
        frames.CallReply(None, [(0, None), (1, None)]),
        frames.CallReply(None, [], [(0, (Entry(0, b"out/#", b"", 1), 0))]),
    ],
)
async def test_a_bad_reply_acknowledges_nothing(broker, reply):
    host, readings = Host.of(broker), Readings()
    program = await host.start(print)
    program.link._answer = lambda _: asyncio.sleep(0, reply)
    await host.start(readings.store)
    await publish(broker, 1)
    await until(lambda: readings.stored == [1])


@pytest.mark.thorough
async def test_the_largest_message_reaches_the_handler_and_can_be_its_answer(broker):
    payload = random.Random(1).randbytes(broker.core.settings.max_packet_bytes - len("s/1"))  # noqa: S311
    await Host.of(broker).start(
        lambda message: message.publish("out", message.payload, retain=True)
    )
    await broker.core.publisher.publish(encode_output("s/1", payload))
    await idle(broker)
    assert broker.core.retained.get(b"out").payload == payload


async def test_answers_beyond_the_size_of_a_frame_fail_their_call(broker, monkeypatch):
    monkeypatch.setattr(frames, "BODY_BYTES_MAX", 2000)
    await Host.of(broker).start(lambda message: message.publish("out", bytes(3000)), retry=[])
    await publish(broker, 1)
    await idle(broker)
    (letter,) = await dead_letters(broker)
    assert b"at most 2,000 bytes" in letter.said
