"""Per-topic rules (``keep: latest`` and ``expire_after``), and ``max_delivery_attempts``."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from broker_ext.config.filters import FilterRule, filter_rules
from broker_ext.routing.rules import Newest, Rules
from broker_ext.wire import Properties, Puback, Publish, Pubrec, Pubrel
from broker_ext.wire.properties import Property
from storage.api import Entry
from storage.api.outbox import SESSIONS, Failure
from tests.storage.harness import Backend
from tests.support.mqtt import Broker, Client, running
from tests.support.retention import run_retention

LATEST = (FilterRule(b"dash/#", keep_latest=True),)


# ----------------------------------------------------------------------------- configuration


def test_rules_are_read_from_the_configuration() -> None:
    rules = filter_rules(
        {"dash/#": {"expire_after": 60, "keep": "latest"}, "a/+": {"expire_after": 0.5}}
    )
    assert rules == (FilterRule(b"dash/#", 60_000, True), FilterRule(b"a/+", 500))


@pytest.mark.parametrize(
    ("filters", "why"),
    [
        ({"a/#/b": {"keep": "latest"}}, "not a valid topic filter"),
        ({"$share/g/a": {"keep": "latest"}}, "not a valid topic filter"),
        ({"": {"keep": "latest"}}, "not a valid topic filter"),
        ({"a": {}}, "nothing else"),
        ({"a": None}, "nothing else"),
        ({"a": {"keep_latest": True}}, "nothing else"),
        ({"a": {"keep": "last"}}, "it must be latest"),
        ({"a": {"keep": None}}, "it must be latest"),
        ({"a": {"expire_after": 0}}, "above 0"),
        ({"a": {"expire_after": -1}}, "above 0"),
        ({"a": {"expire_after": True}}, "above 0"),
        ({"a": {"expire_after": "soon"}}, "above 0"),
        ({"a": {"expire_after": float("nan")}}, "above 0"),
        ({"a": {"expire_after": 1e12}}, "above 0"),
    ],
)
def test_an_invalid_rule_is_refused(filters: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        filter_rules(filters)


def test_the_shortest_expiry_of_all_matching_rules_applies() -> None:
    rules = Rules(
        (
            FilterRule(b"a/#", 5000),
            FilterRule(b"a/b", 1000),
            FilterRule(b"+/b", keep_latest=True),
            FilterRule(b"#", 9000),
        )
    )
    assert rules.expire_after_ms(b"a/b") == 1000
    assert rules.expire_after_ms(b"a/c") == 5000
    assert rules.expire_after_ms(b"c") == 9000
    assert rules.expire_after_ms(b"$SYS/c") == 0
    assert rules.keeps_latest(b"a/b")
    assert not rules.keeps_latest(b"a/c")
    assert rules.newest is not None
    assert Rules().newest is None


def test_a_topic_evicted_from_the_cache_is_not_treated_as_superseded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("broker_ext.routing.rules.NEWEST_MAX", 3)
    newest = Newest([b"#"])
    for offset, topic in enumerate((b"a", b"b", b"c", b"a", b"d"), 1):
        newest.note(topic, offset, 1)
    assert not newest.supersedes(Entry(1, b"a", b"", 1)), "too many topics: it is delivered"
    newest.note(b"d", 4, 1)
    assert newest.supersedes(Entry(4, b"d", b"", 1)), "what was found later is not older"
    assert not newest.supersedes(Entry(5, b"d", b"", 1))


# ------------------------------------------------------------------------------ keep: latest


@pytest.fixture
async def latest(disk: Backend) -> AsyncIterator[Broker]:
    async with running(disk, filters=LATEST) as broker:
        yield broker


async def publish_values(broker: Broker, topic: bytes, first: int, last: int) -> None:
    publisher = await broker.connect()
    await publisher.deliver(topic, *[b"%d" % n for n in range(first, last + 1)])
    await publisher.disconnect()


def topics_and_payloads(packets: list[Publish]) -> list[tuple[bytes, bytes]]:
    return [(packet.topic, packet.payload) for packet in packets]


@pytest.mark.parametrize("restarts", ["no", "restart", "crash"])
async def test_an_offline_client_gets_the_last_value_of_each_topic(
    latest: Broker, restarts: str
) -> None:
    """The restarts empty the cache, so the last values must be found in the store."""
    await latest.offline_session(b"dash", b"dash/#", b"log")
    await publish_values(latest, b"dash/1", 1, 300)
    await publish_values(latest, b"log", 1, 3)
    await publish_values(latest, b"dash/2", 1, 200)
    await publish_values(latest, b"dash/1", 301, 310)
    if restarts == "restart":
        await latest.restart()
    if restarts == "crash":
        await latest.crash_and_restart()
    client = await latest.connect(b"dash")
    assert client.connack.session_present
    assert topics_and_payloads(await client.publishes(5)) == [
        (b"log", b"1"),
        (b"log", b"2"),
        (b"log", b"3"),
        (b"dash/2", b"200"),
        (b"dash/1", b"310"),
    ]
    await client.quiet()
    assert latest.core.metrics.superseded == 508
    await latest.turns(lambda: latest.is_idle(b"dash"))
    snapshot = await latest.snapshot(b"dash")
    assert snapshot is not None
    assert snapshot.claims == ()
    await publish_values(latest, b"dash/1", 311, 313)
    assert await client.payloads(3) == [b"311", b"312", b"313"], "who is there gets each of them"


async def test_a_slow_subscriber_skips_to_the_last_value(latest: Broker) -> None:
    """Unsent values are skipped, but values that were already sent stay in flight."""
    client = await latest.subscriber(
        b"dash", b"dash/#", version=5, properties=Properties(((Property.RECEIVE_MAXIMUM, 2),))
    )
    await publish_values(latest, b"dash/1", 1, 50)
    first = await client.publishes(2, ack=False)
    await client.quiet()
    assert [packet.payload for packet in first] == [b"1", b"2"]
    for packet in first:
        client.send(Puback(packet.packet_id))
    assert await client.payloads(1) == [b"50"]
    await client.quiet()
    assert latest.core.metrics.superseded == 47
    await latest.turns(lambda: latest.is_idle(b"dash"))


async def test_an_in_flight_message_is_resent_although_it_is_superseded(latest: Broker) -> None:
    client = await latest.subscriber(b"dash", (b"dash/#", 2), version=5)
    publisher = await latest.connect()
    await publisher.deliver(b"dash/1", b"1", b"2", qos=2)
    first = await client.publishes(2, ack=False)
    await client.cut()
    await publisher.deliver(b"dash/1", b"3", b"4", qos=2)
    one_at_a_time = Properties(((Property.RECEIVE_MAXIMUM, 1),))  # so that the second one waits
    client = await latest.connect(b"dash", version=5, properties=one_at_a_time)
    again = await client.publishes(3)
    assert [(p.payload, p.dup) for p in again] == [(b"1", True), (b"2", True), (b"4", False)]
    assert [p.packet_id for p in again[:2]] == [p.packet_id for p in first]


async def test_keep_latest_also_applies_to_wider_subscriptions(
    latest: Broker,
) -> None:
    """A rule applies to the message's topic, regardless of the subscription's filter."""
    await latest.offline_session(b"all", b"#")
    await publish_values(latest, b"dash/1", 1, 20)
    client = await latest.connect(b"all")
    assert await client.payloads(1) == [b"20"]


async def test_a_crash_during_catch_up_loses_no_last_value(latest: Broker) -> None:
    """The cursor may pass only messages that are claimed or superseded."""
    await latest.offline_session(b"dash", b"dash/#")
    for topic in range(30):
        await publish_values(latest, b"dash/%d" % topic, 1, 10)
    client = await latest.connect(b"dash")
    await client.publishes(7, ack=False)
    await latest.crash_and_restart()
    await publish_values(latest, b"dash/3", 11, 12)
    client = await latest.connect(b"dash")
    got: dict[bytes, bytes] = {}
    while len(got) < 30 or got[b"dash/3"] != b"12":
        (packet,) = await client.publishes(1)
        got[packet.topic] = packet.payload
    assert set(got.values()) == {b"10", b"12"}
    await client.quiet()


async def test_pruning_a_last_value_resets_the_session(disk: Backend) -> None:
    async with running(disk, filters=LATEST, max_age_s=60.0) as broker:
        await broker.offline_session(b"dash", b"dash/#")
        await publish_values(broker, b"dash/1", 1, 20)
        await broker.core.committer.drain()
        broker.clock.advance(ms=61_000)
        await run_retention(broker.core)
        client = await broker.connect(b"dash")
        assert not client.connack.session_present


# ------------------------------------------------------------------------------ expire_after


@pytest.mark.parametrize("version", [4, 5])
async def test_a_message_older_than_expire_after_is_not_delivered(
    disk: Backend, version: int
) -> None:
    rules = (FilterRule(b"dash/#", 60_000),)
    async with running(disk, filters=rules) as broker:
        client = await broker.subscriber(b"dash", b"#", version=version)
        await client.disconnect()
        await publish_values(broker, b"dash/1", 1, 3)
        await publish_values(broker, b"log", 1, 1)
        broker.clock.advance(ms=1000 * 40)
        await publish_values(broker, b"dash/1", 4, 5)
        broker.clock.advance(ms=1000 * 21)
        client = await broker.connect(b"dash", version=version)
        assert await client.payloads(3) == [b"1", b"4", b"5"]
        await client.quiet()
        assert broker.core.metrics.expired_messages == 3


async def test_the_earlier_of_message_expiry_and_expire_after_applies(disk: Backend) -> None:
    rules = (FilterRule(b"dash/#", 60_000),)
    async with running(disk, filters=rules) as broker:
        await broker.offline_session(b"dash", b"#")
        publish = broker.core.router.publish
        now_ms = broker.clock.now_ms()
        publish(b"dash/1", b"soon", 1, expires_ms=now_ms + 10_000)
        publish(b"dash/1", b"late", 1, expires_ms=now_ms + 100_000)
        await broker.core.committer.drain()
        found = await broker.store.inner.fetch([1, 2])
        assert [entry.expires_ms - now_ms for entry in found] == [10_000, 60_000]


async def test_expire_after_does_not_delete_a_retained_message(disk: Backend) -> None:
    rules = (FilterRule(b"dash/#", 60_000),)
    async with running(disk, filters=rules) as broker:
        await broker.offline_session(b"dash", b"#")
        broker.core.router.publish(b"dash/1", b"on", 1, retain=True)
        await broker.core.committer.drain()
        broker.clock.advance(ms=1000 * 100)
        client = await broker.subscriber(b"other", b"dash/#")
        assert await client.payloads(1) == [b"on"]


# --------------------------------------------------------------------- max_delivery_attempts


@pytest.fixture
async def limited_broker(disk: Backend) -> AsyncIterator[Broker]:
    async with running(disk, max_delivery_attempts=3) as broker:
        yield broker


POISON = b"poison"


async def dead_letters(broker: Broker) -> list[tuple[bytes, Failure, int]]:
    await broker.core.committer.drain()
    found = await broker.store.inner.outbox.dead_letters(SESSIONS)
    return [(m.message.payload, m.failure, m.attempts) for m in found if m.message is not None]


async def cut_with(client: Client, payload: bytes) -> None:
    """Acknowledge messages until ``payload`` arrives, and then drop the connection."""
    while True:
        (packet,) = await client.publishes(1, ack=False)
        if packet.payload == payload:
            await client.cut()
            return
        client.send((Puback if packet.qos == 1 else Pubrec)(packet.packet_id))


async def test_a_message_that_is_never_acknowledged_is_a_dead_letter(
    limited_broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    """The other messages that were in flight at the same time are still delivered."""
    await limited_broker.offline_session(b"dev", b"t")
    await (await limited_broker.connect()).deliver(b"t", b"a", POISON, b"b")
    for _ in range(3):
        await cut_with(await limited_broker.connect(b"dev"), POISON)
    client = await limited_broker.connect(b"dev")
    assert await client.payloads(1) == [b"b"]
    await client.quiet()
    assert await dead_letters(limited_broker) == [(POISON, Failure.UNDELIVERABLE, 3)]
    assert limited_broker.core.metrics.session_dead == 1
    assert "entry 2 was not acknowledged in 3 attempts" in caplog.text
    assert "poison" not in caplog.text
    assert await limited_broker.unsettled(b"dev") == []


async def test_an_unsent_message_uses_up_no_attempts(disk: Backend) -> None:
    async with running(disk, max_delivery_attempts=2, max_inflight=1) as broker:
        await broker.offline_session(b"dev", b"t")
        await (await broker.connect()).deliver(b"t", POISON, b"next")
        for _ in range(2):
            await cut_with(await broker.connect(b"dev"), POISON)
        assert await (await broker.connect(b"dev")).payloads(1) == [b"next"]
        assert await dead_letters(broker) == [(POISON, Failure.UNDELIVERABLE, 2)]


@pytest.mark.parametrize("stop", ["restart", "crash_and_restart"])
async def test_attempts_are_counted_over_restarts_and_crashes(
    limited_broker: Broker, stop: str
) -> None:
    await limited_broker.offline_session(b"dev", b"t")
    await (await limited_broker.connect()).deliver(b"t", POISON, b"b")
    for _ in range(3):
        await cut_with(await limited_broker.connect(b"dev"), POISON)
        await limited_broker.core.committer.drain()
        await getattr(limited_broker, stop)()
    assert await (await limited_broker.connect(b"dev")).payloads(1) == [b"b"]
    assert await dead_letters(limited_broker) == [(POISON, Failure.UNDELIVERABLE, 3)]


async def test_delivery_attempts_are_unlimited_by_default(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"t")
    await (await broker.connect()).deliver(b"t", POISON)
    for _ in range(6):
        client = await broker.connect(b"dev")
        await client.publishes(1, ack=False)
        await client.cut()
    assert await dead_letters(broker) == []


async def test_a_qos_2_message_never_becomes_a_dead_letter_after_its_pubrec(
    limited_broker: Broker,
) -> None:
    client = await limited_broker.subscriber(b"dev", (b"t", 2))
    await (await limited_broker.connect()).deliver(b"t", b"x", qos=2)
    (packet,) = await client.publishes(1, ack=False)
    client.send(Pubrec(packet.packet_id))
    await client.next(Pubrel)
    for _ in range(3):
        await client.cut()
        client = await limited_broker.connect(b"dev")
        await client.next(Pubrel)
    await client.cut()
    await (await limited_broker.connect(b"dev")).quiet()  # only the PUBREL is given up
    assert await dead_letters(limited_broker) == []


async def test_a_retained_copy_may_be_a_dead_letter(limited_broker: Broker) -> None:
    publisher = await limited_broker.connect()
    publisher.publish(b"t", POISON, 1, retain=True)
    await publisher.next(Puback)
    client = await limited_broker.subscriber(b"dev", b"t")
    for _ in range(3):
        await client.publishes(1, ack=False)
        await client.cut()
        client = await limited_broker.connect(b"dev")
    await limited_broker.turns(lambda: limited_broker.is_idle(b"dev"))
    await client.quiet()
    assert await dead_letters(limited_broker) == [(POISON, Failure.UNDELIVERABLE, 3)]
    snapshot = await limited_broker.snapshot(b"dev")
    assert snapshot is not None
    assert snapshot.copies == {}


GROUP = b"$share/g/t"


@pytest.mark.parametrize("clean", [False, True])
async def test_attempts_count_whichever_member_had_the_message(
    limited_broker: Broker, clean: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """The group then continues with the next message."""
    await limited_broker.offline_session(b"away", (GROUP, 1))
    publisher = await limited_broker.connect()
    await publisher.deliver(b"t", POISON, b"next")
    for name in (b"one", b"two", b"three"):
        client = await limited_broker.connect(name, clean=clean)
        await client.subscribe((GROUP, 1))
        await cut_with(client, POISON)
        await limited_broker.core.committer.drain()
    client = await limited_broker.connect(b"four")
    await client.subscribe((GROUP, 1))
    assert await client.payloads(1) == [b"next"]
    await client.quiet()
    assert await dead_letters(limited_broker) == [(POISON, Failure.UNDELIVERABLE, 3)]
    assert "entry 1 was not acknowledged in 3 attempts" in caplog.text


@pytest.mark.thorough
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("stop", ["restart", "crash_and_restart"])
async def test_attempts_of_a_group_are_counted_over_restarts(
    limited_broker: Broker, qos: int, stop: str
) -> None:
    """This includes QoS 2 messages, which stay assigned to their member."""
    await limited_broker.offline_session(b"dev", (GROUP, qos))
    await (await limited_broker.connect()).deliver(b"t", POISON, b"next", qos=qos)
    for _ in range(3):
        await cut_with(await limited_broker.connect(b"dev"), POISON)
        await limited_broker.core.committer.drain()
        await getattr(limited_broker, stop)()
    (packet,) = await (await limited_broker.connect(b"dev")).publishes(1)
    assert packet.payload == b"next"
    assert await dead_letters(limited_broker) == [(POISON, Failure.UNDELIVERABLE, 3)]
