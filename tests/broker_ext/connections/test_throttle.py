"""``rate_limit``: a client over its publish rate is read more slowly, and loses no message.

The limit is a token bucket. The clock advances only when a test moves it.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker_ext.access.rate_limits import ADVANCE_S
from broker_ext.admin.problems import problems
from broker_ext.config.rate_limit import UNLIMITED, PublishRate
from broker_ext.config.settings import read_settings
from broker_ext.connections.connection import THROTTLED_DRAIN_S
from broker_ext.connections.timeouts import DRAIN_S
from broker_ext.wire import (
    Disconnect,
    Pingresp,
    Properties,
    Property,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
)
from tests.support.clock import pass_time
from tests.support.mqtt import running, will

pytestmark = pytest.mark.thorough

RATE = 50
BURST = 2 * RATE + 1
"""A full bucket (two seconds of messages), plus the message that overdraws it."""


def rates(**options):
    return read_settings({"rate_limit": options}).rate_limit


@asynccontextmanager
async def limited(options=None, **settings):
    rate_limit = rates(**options or {"messages_per_second": RATE})
    async with running(rate_limit=rate_limit, **settings) as broker:
        await broker.offline_session(b"backend", b"m")
        yield broker


def flood(client, count, qos=0, size=0):
    payloads = [(b"%d" % number).ljust(size) for number in range(count)]
    for payload in payloads:
        client.publish(b"m", payload, qos)
    return payloads


async def throttled_after(broker, published, client_id=b"meter"):
    """Wait until the client is throttled, and assert that ``published`` messages have passed."""
    peer = broker.session(client_id).peer
    await broker.turns(lambda: peer.published >= published and peer.throttle.is_waiting)
    assert peer.published == published
    return peer


@pytest.mark.main_path
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_messages_pass_at_the_rate_in_order_and_none_is_lost(qos, version):
    async with limited() as broker:
        meter = await broker.connect(b"meter", version=version)
        sent = flood(meter, BURST + 2 * RATE, qos)
        await throttled_after(broker, BURST)
        await (await broker.connect(b"bystander")).deliver(b"other", b"at once")
        broker.clock.advance(ms=1000)
        await throttled_after(broker, BURST + RATE)
        broker.clock.advance(ms=1000)
        answers = [await meter.next(Puback if qos == 1 else Pubrec) for _ in sent if qos]
        assert [answer.packet_id for answer in answers] == list(range(1, len(answers) + 1))
        if qos == 2:
            meter.send(Pubrel(1))
            await meter.next(Pubcomp)
        await broker.turns(lambda: broker.core.metrics.published == len(sent) + 1)
        assert await broker.history() == sent
        (problem,) = (await problems(broker.core))["problems"]
        assert (problem["client_id"], problem["kind"]) == ("meter", "throttled")
        assert "50 messages a second" in problem["text"]


@pytest.mark.main_path
async def test_a_message_expires_while_it_waits():
    async with limited() as broker:
        watcher = await broker.connect(b"watcher")
        await watcher.subscribe(b"door")
        meter = await broker.connect(b"meter", version=5)
        flood(meter, BURST)
        for number, (payload, expiry_s) in enumerate([(b"late", 1), (b"in time", 60)], start=1):
            expiry = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, expiry_s),))
            meter.send(Publish(2, b"door", number, payload, expiry))
        await throttled_after(broker, BURST)
        await broker.turns(lambda: len(broker.session(b"meter").peer.inbound.inbox.packets) == 2)
        broker.clock.advance(ms=2000)
        assert (await watcher.next(Publish)).payload == b"in time"


async def test_bytes_are_limited_and_a_message_larger_than_a_burst_passes():
    async with limited({"bytes_per_second": "100kB"}) as broker:
        meter = await broker.connect(b"meter")
        flood(meter, 2, qos=1, size=205_000)
        await meter.next(Puback)
        await throttled_after(broker, 1)
        broker.clock.advance(ms=51)
        await meter.next(Puback)


async def test_a_client_within_its_limit_and_an_excepted_user_never_wait():
    options = {"messages_per_second": RATE, "users": {"importer": False}}
    async with limited(options) as broker:
        importer = await broker.connect(b"importer", user=b"importer")
        await importer.deliver(b"m", *[b"x"] * 5 * BURST)
        meter = await broker.connect(b"meter", user=b"meter")
        meter.send_subscribe(b"commands")
        flood(meter, BURST, qos=1)
        await meter.next(Suback)
        for _ in range(BURST):
            await meter.next(Puback)
        for _ in range(3):
            broker.clock.advance(ms=1000)
            await meter.deliver(b"m", *[b"x"] * RATE)
        assert (await problems(broker.core))["problems"] == []


async def test_a_throttled_client_still_receives_and_its_keep_alive_is_suspended():
    async with limited({"messages_per_second": 0.01}) as broker:
        meter = await broker.subscriber(b"meter", b"commands", keep_alive=10)
        flood(meter, 2)
        peer = await throttled_after(broker, 1)
        await (await broker.connect(b"operator")).deliver(b"commands", b"stop")
        assert await meter.payloads(1) == [b"stop"]
        await meter.quiet()
        assert broker.is_idle(b"meter")

        pass_time(broker, 100)
        peer.throttle.lift(3600)  # only ends the wait, which is by the real clock
        await broker.turns(lambda: peer.published == 2)
        pass_time(broker, 14)
        assert peer.ended is None
        pass_time(broker, 4)
        assert broker.ends[-1] == (b"meter", "keep alive")


async def test_a_client_whose_pings_are_not_read_gets_pingresp_and_memory_is_bounded():
    async with limited() as broker:
        meter = await broker.connect(b"meter", keep_alive=2)
        flood(meter, 2000, size=1000)
        peer = await throttled_after(broker, BURST)
        await broker.turns(lambda: peer.channel.paused)
        assert len(peer.inbound.inbox.packets) < 600
        broker.clock.advance(ms=1000)
        await meter.next(Pingresp)


@pytest.mark.parametrize(
    ("trait", "gets_pingresp"),
    [
        ("none", False),
        ("pings when idle", False),
        ("pings on a timer", True),
        ("retransmits", True),
        ("has a large window", True),
    ],
)
async def test_acknowledgements_replace_the_unrequested_pingresp(trait, gets_pingresp):
    """Paho for Java disconnects at such a PINGRESP, and ESP-IDF disconnects without one."""
    size, count = (10_000, 60) if trait == "has a large window" else (100_000, 10)
    async with limited({"bytes_per_second": size}) as broker:
        meter = await broker.connect(b"meter", keep_alive=4)
        if trait.startswith("pings"):
            broker.clock.advance(ms=4000 if trait == "pings when idle" else 2000)
            await meter.quiet()
        if trait == "retransmits":
            await meter.deliver(b"m", bytes(2 * size))
            waiting = meter.publish(b"m", b"waits")
            await throttled_after(broker, 1)
            meter.publish(b"m", b"waits", packet_id=waiting, dup=True)
            await meter.quiet()
        for _ in range(count):
            meter.publish(b"m", bytes(size))
        peer, kinds = broker.session(b"meter").peer, []
        for _ in range(4):
            await broker.turns(lambda: peer.channel.paused and peer.throttle.is_waiting)
            published = peer.published
            broker.clock.advance(ms=1000)
            peer.throttle.lift(3600)  # only ends the wait, which is by the real clock
            await broker.turns(lambda: peer.published > published)  # noqa: B023
        while kinds.count(Puback) < peer.published - (trait == "retransmits"):
            kinds.append(type(await meter.any()))
        assert (Pingresp in kinds) == gets_pingresp


async def test_throttled_messages_survive_the_close_of_their_connection():
    async with limited() as broker:
        meter = await broker.connect(b"meter", clean=True, will=will(b"m"))
        sent = flood(meter, 1000)
        peer = await throttled_after(broker, BURST)
        meter.send(Disconnect())
        await meter.close()
        await broker.turns(lambda: peer.has_hung_up)
        broker.clock.advance(ms=int(THROTTLED_DRAIN_S * 1000))
        await meter.gone()
        assert await broker.history() == sent


@pytest.mark.parametrize("size", [0, 1000], ids=["in the inbox", "in the socket"])
async def test_a_takeover_loses_nothing_and_does_not_refill_the_bucket(size):
    async with limited(takeover_timeout_s=16) as broker:
        sent = flood(await broker.connect(b"meter"), 1000, size=size)
        older = await throttled_after(broker, BURST)
        connecting = asyncio.ensure_future(broker.connect(b"meter"))
        await broker.turns(lambda: older.throttle._lifts_s < 100)
        broker.clock.advance(ms=2000)
        await throttled_after(broker, BURST + 2 * RATE)
        broker.clock.advance(ms=1990)
        await throttled_after(broker, BURST + 4 * RATE - 1)
        broker.clock.advance(ms=10)
        meter = await connecting
        assert await broker.history() == sent
        flood(meter, 2)
        await throttled_after(broker, 1)


async def test_a_client_does_not_escape_the_limit_by_hanging_up_again_and_again():
    async def stored_after_a_hang_up():
        before = len(await broker.history())
        meter = await broker.connect(b"meter")
        flood(meter, 1000)
        peer = await throttled_after(broker, BURST)
        await meter.close()
        await broker.turns(lambda: peer.has_hung_up)
        broker.clock.advance(ms=int(THROTTLED_DRAIN_S * 1000))
        await broker.turns(lambda: peer.published > BURST)
        broker.clock.advance(ms=int((DRAIN_S - THROTTLED_DRAIN_S) * 1000))
        broker.core.connection_set.check_deadlines(broker.clock.monotonic())
        await meter.gone()
        return len(await broker.history()) - before

    async with limited() as broker:
        assert await stored_after_a_hang_up() == 1000
        stored = await stored_after_a_hang_up()
        assert stored <= 2 * BURST  # the clock jumps, and a bucket has two seconds' worth
        assert broker.core.metrics.dropped_qos0 == 1000 - stored
        broker.clock.advance(ms=int(ADVANCE_S * 1000))
        assert await stored_after_a_hang_up() == 1000


async def test_the_limit_applies_again_after_an_abandoned_takeover():
    async with limited() as broker:
        meter = await broker.connect(b"meter")
        flood(meter, 1000)
        peer = await throttled_after(broker, BURST)
        twin = await broker.dial()
        twin.send(twin.connect_packet(b"meter"))
        await broker.turns(lambda: peer.throttle._lifts_s < 100)
        await twin.cut()
        broker.clock.advance(ms=5000)
        await broker.turns(lambda: not broker.core.registry._locks)
        flood(meter, 1000)
        await throttled_after(broker, 1000 + BURST)


async def test_throttled_messages_survive_the_expiry_of_the_login_token():
    async with limited() as broker:
        meter = await broker.connect(b"meter")
        sent = flood(meter, 500)
        peer = await throttled_after(broker, BURST)
        await meter.quiet()
        peer.token_expires_ms = broker.clock.wall_ms()
        for _ in range(2):
            broker.core.connection_set.check_deadlines(broker.clock.monotonic())
            await broker.turns(lambda: peer.published == 500)
        assert broker.ends[-1] == (b"meter", "token expired")
        assert await broker.history() == sent


async def test_a_stop_stores_throttled_messages_and_forget_counts_them_as_dropped():
    async with limited() as broker:
        sent = flood(await broker.connect(b"meter"), 500)
        peer = await throttled_after(broker, BURST)
        await broker.turns(lambda: len(peer.inbound.inbox.packets) == 500 - BURST)
        await broker.restart()
        assert await broker.history() == sent
        flood(await broker.connect(b"meter"), BURST + 1)
        inbox = (await throttled_after(broker, BURST)).inbound.inbox
        await broker.core.forget(b"meter")
        await inbox.task
        assert broker.core.metrics.dropped_qos0 == 1


def test_a_user_inherits_the_limits_that_it_does_not_override():
    users = {"camera": {"bytes_per_second": "1MB"}, "backend": "off"}
    limits = rates(messages_per_second=0.5, bytes_per_second="1KiB", users=users)
    assert limits.of(b"") == limits.of(b"meter") == PublishRate(0.5, 1024)
    assert limits.of(b"camera") == PublishRate(0.5, 1_000_000)
    assert limits.of(b"backend") == UNLIMITED


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"messages_per_second": -1}, "rate_limit: messages_per_second is -1"),
        ({"messages_per_second": float("nan")}, "messages_per_second is nan"),
        ({"messages_per_second": "10/s"}, "it must be a number"),
        ({"message_per_second": 1}, "did you mean 'messages_per_second'"),
        ({"users": ["backend"]}, "users must map"),
        ({"users": {7: False}}, "in quotes"),
        ({"users": {"backend": None}}, "or be off"),
        ({"users": {"backend": {"bytes_per_second": -1}}}, "users.backend: bytes_per_second is -1"),
    ],
)
def test_wrong_options_are_named(options, why):
    with pytest.raises(ValueError, match=why):
        rates(**options)


@pytest.mark.parametrize("qos", [1, 2])
async def test_retransmissions_of_a_waiting_message_are_neither_charged_nor_routed(qos):
    async with limited() as broker:
        meter = await broker.connect(b"meter")
        sent = flood(meter, BURST + 1, qos)
        meter.send(*[Publish(8 | qos << 1, b"m", BURST + 1, sent[-1], None)] * 2 * RATE)
        meter.publish(b"m", b"next", qos)
        await throttled_after(broker, BURST)
        await meter.until_ping()
        broker.clock.advance(ms=1000)
        while (await meter.any()).packet_id != BURST + 2:
            pass
        assert await broker.history() == [*sent, b"next"]


async def test_dup_does_not_exempt_another_message_from_the_limit():
    async with limited() as broker:
        meter = await broker.connect(b"meter")
        flood(meter, BURST + 1, 1)
        meter.send(*[Publish(8 | 2, b"m", BURST + 1, b"new %d" % n, None) for n in range(2 * RATE)])
        await throttled_after(broker, BURST)
        broker.clock.advance(ms=1000)
        await throttled_after(broker, BURST + RATE)


PICTURE = bytes(299_999)
"""Fills the inbox, and with its topic takes three seconds of the limit below."""


@asynccontextmanager
async def after_a_delayed_picture(wait_s=1):
    """Yield a broker and a client whose delayed packet 2 is acknowledged.

    The client's bucket is still overdrawn.
    """
    async with limited({"bytes_per_second": 100_000}) as broker:
        meter = await broker.connect(b"meter", version=5)
        meter.publish(b"m", bytes((2 + wait_s) * 100_000 - 1), 1)
        meter.publish(b"m", PICTURE, 1)
        await throttled_after(broker, 1)
        broker.clock.advance(ms=wait_s * 1000)
        assert [(await meter.next(Puback)).packet_id for _ in range(2)] == [1, 2]
        yield broker, meter


@pytest.mark.parametrize("copies_at_ms", [0, 3000])
async def test_late_retransmissions_are_routed_and_do_not_delay_the_next_message(copies_at_ms):
    async with after_a_delayed_picture() as (broker, meter):
        broker.clock.advance(ms=copies_at_ms)
        for _ in range(3):
            meter.send(Publish(8 | 2, b"m", 2, PICTURE, None))
            await meter.next(Puback)
        broker.clock.advance(ms=3000 - copies_at_ms)
        await meter.deliver(b"m", b"next")
        assert broker.core.metrics.published == 2 + 3 + 1


@pytest.mark.parametrize(("wait_s", "free"), [(1, 8), (5, 16)])
async def test_retransmissions_that_are_exempt_from_the_limit_are_bounded(wait_s, free):
    async with after_a_delayed_picture(wait_s) as (broker, meter):
        for _ in range(free):
            meter.send(Publish(8 | 2, b"m", 2, PICTURE, None))
            await meter.next(Puback)
        meter.send(Publish(8 | 2, b"m", 2, PICTURE, None))
        await throttled_after(broker, 2 + free)


@pytest.mark.parametrize(
    "difference",
    [
        {"flags": 2},
        {"packet_id": 1},
        {"topic": b"other"},
        {"payload": PICTURE[1:] + b"x"},
        {"properties": Properties(((Property.CORRELATION_DATA, b"x"),))},
    ],
)
async def test_only_an_exact_copy_of_a_delayed_message_is_exempt_from_the_limit(difference):
    async with after_a_delayed_picture() as (broker, meter):
        meter.send(Publish(8 | 2, b"m", 2, PICTURE, None)._replace(**difference))
        await throttled_after(broker, 2)


async def test_the_postponed_rest_of_a_read_is_charged_once(monkeypatch):
    monkeypatch.setattr("broker_ext.connections.turns.OVERRUN_S", 0)
    async with limited() as broker:
        meter = await broker.connect(b"meter")
        flood(meter, BURST)
        await broker.turns(lambda: broker.core.metrics.published == BURST)
        flood(meter, 5)
        await throttled_after(broker, BURST)
