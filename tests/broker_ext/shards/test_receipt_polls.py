"""Every command gets a final receipt, even if no shard has a subscriber for it.

The publisher's shard polls the other shards to learn whether any of them has a subscriber.
"""

import json

import pytest

from broker_ext.shards.messages import polls
from broker_ext.shards.messages.polls import POLLS
from broker_ext.wire import Properties, Property, Puback
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers, short_timeouts  # noqa: F401
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

NO_SUBSCRIBER = "dropped", "no_subscriber"
UNKNOWN = "gap", "shard-unknown"
DELIVERED = "delivered", None


@pytest.fixture
async def shards(tmp_path):
    async with sharded(tmp_path, 3, receipts=("cmd/#",)) as running:
        yield running


async def ends(shards, backend, count):
    """Expect exactly ``count`` receipts, and return each (event, reason) by command topic.

    A gap event that names no command has the key None.
    """
    events = [json.loads(payload) for payload in await backend.payloads(count)]
    await shards.settle()
    await backend.quiet()
    found = {one.get("topic"): (one["event"], one.get("reason")) for one in events}
    assert len(found) == count
    return found


async def test_no_subscriber_is_reported_only_if_no_shard_has_a_subscriber(shards):
    backend = await shards.subscriber(0, b"$events/#")
    online = [await shards.subscriber(n, b"cmd/%d" % n, clean=n == 1) for n in range(3)]
    online.append(await shards.subscriber(2, b"$share/g/cmd/group"))
    await shards.offline_session(1, b"cmd/offline")
    for topic in (b"0", b"1", b"2", b"group", b"offline", b"nobody"):
        backend.publish(b"cmd/" + topic)
    backend.publish(b"cmd/zero", qos=0)
    backend.publish(b"other")
    for _ in range(7):
        await backend.next(Puback)
    for device in online:
        await device.publishes(1)
    expected = dict.fromkeys(("cmd/0", "cmd/1", "cmd/2", "cmd/group"), DELIVERED)
    assert await ends(shards, backend, 5) == expected | {"cmd/nobody": NO_SUBSCRIBER}


async def test_the_receipt_describes_the_command_and_says_in_flight_for_a_qos0_subscriber(shards):
    backend, publisher = (
        await shards.subscriber(2, b"$events/#"),
        await shards.connect(0, version=5),
    )
    await shards.subscriber(1, (b"cmd/a", 0), clean=True)
    publisher.publish(b"cmd/a", properties=Properties(((Property.CORRELATION_DATA, b"id"),)))
    (receipt,) = map(json.loads, await backend.payloads(1))
    del receipt["at_ms"]
    assert receipt == {
        "event": "dropped",
        "client_id": None,
        "topic": "cmd/a",
        "publisher": publisher.client_id.decode(),
        "offset": None,
        "correlation_data": "aWQ=",
        "reason": "no_subscriber",
        "in_flight": True,
    }


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_poll_waits_for_a_shard_that_is_down_and_outlives_crashes(shards, is_committed):
    backend, name = (
        await shards.subscriber(2, b"$events/#"),
        await shards.offline_session(1, b"cmd/late"),
    )
    publisher = await shards.connect(0, clean=True)
    await shards.settle()
    await shards[1].crash()
    if not is_committed:
        shards[0].stop_committing()
    for topic in (b"cmd/late", b"cmd/nobody"):
        await publisher.deliver(topic, b"m")
    if is_committed:
        await ends(shards, backend, 0)
    await shards[0].crash_and_restart()
    await ends(shards, backend, 0)
    await shards[1].start()
    assert await ends(shards, backend, 1) == {"cmd/nobody": NO_SUBSCRIBER}
    for one in shards[:2]:
        await one.crash_and_restart()
    await (await shards.connect(name)).publishes(1)
    assert await ends(shards, backend, 1) == {"cmd/late": DELIVERED}
    assert not POLLS.among(shards[0].member.keys)


@pytest.mark.usefixtures("short_timeouts")
async def test_commands_whose_poll_awaits_a_given_up_shard_get_a_gap_receipt(shards):
    backend, publisher = await shards.subscriber(0, b"$events/#"), await shards.connect(0)
    await shards.offline_session(2, b"cmd/offline")
    await shards[1].crash()
    await publisher.deliver(b"cmd/before", b"m")
    await until(lambda: shards[0].member.watch.is_down(1))
    await shards[0].shard.give_up(1)
    for topic in (b"cmd/offline", b"cmd/after"):
        await publisher.deliver(topic, b"m")
    expected = {"cmd/before": UNKNOWN, "cmd/after": UNKNOWN, None: ("gap", "shard-given-up")}
    assert await ends(shards, backend, 3) == expected


async def test_a_command_that_a_restored_shard_skipped_gets_a_gap_receipt(shards):
    backend, publisher = await shards.subscriber(0, b"$events/#"), await shards.connect(0)
    await shards[1].stop()
    shards[1].backend.back_up()
    await shards[1].start()
    stream, first = shards[0].member.stream, shards[0].member.writer.last

    async def is_trimmed():
        await shards.settle()
        return await stream.record(first + 3) is None and shards[0].member.reader.at > first + 3

    await until(is_trimmed)
    await shards[1].stop()
    await publisher.deliver(b"cmd/missed", b"m")
    await shards.settle()
    shards[1].backend.restore()
    await shards[1].start()
    expected = {"cmd/missed": UNKNOWN, None: ("gap", "shard-restored")}
    assert await ends(shards, backend, 2) == expected


async def test_open_polls_have_a_limit(shards, monkeypatch):
    monkeypatch.setattr(polls, "OPEN_BYTES_MAX", 600)
    backend, publisher = await shards.subscriber(0, b"$events/#"), await shards.connect(0)
    await shards[1].crash()
    for number in range(3):
        await publisher.deliver(b"cmd/%d" % number, b"m")
    assert await ends(shards, backend, 1) == {"cmd/0": UNKNOWN}
    await shards[1].start()
    assert await ends(shards, backend, 2) == {"cmd/1": NO_SUBSCRIBER, "cmd/2": NO_SUBSCRIBER}
