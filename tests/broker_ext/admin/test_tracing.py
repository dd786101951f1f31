"""The `trace` operation, which derives a message's outcome for each subscriber from the store."""

from typing import Any

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.trace import trace
from broker_ext.wire import Puback, Publish
from broker_ext.wire.properties import Properties, Property
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.steps import outcomes, traced
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention


async def test_each_subscriber_has_its_own_outcome(durable_broker: Broker) -> None:
    broker = durable_broker
    publisher = await broker.connect(b"p", clean=True)
    await broker.offline_session(b"away", b"a/#")
    had = await broker.subscriber(b"had", b"+/1")
    slow = await broker.subscriber(b"slow", b"a/1")
    await broker.offline_session(b"other", b"b")
    await publisher.deliver(b"a/1", b"1")
    await had.publishes(1)
    await slow.next(Publish)
    await broker.offline_session(b"late", b"a/1")
    told = await traced(broker, "a/1")
    assert told["message"]["offset"] == 1
    assert told["message"]["payload_bytes"] == 1
    assert outcomes(told) == {
        "away": "waits",
        "slow": "under way",
        "late": "not subscribed then",
        "had": "delivered",
    }
    assert told["counts"] == {
        "waits": 1,
        "under way": 1,
        "not subscribed then": 1,
        "delivered": 1,
    }
    await had.disconnect()
    last = (await traced(broker, offset=1))["subscribers"][-1]
    assert (last["client_id"], last["by_ms"]) == ("had", broker.clock.now_ms())
    first = await trace(broker.core, topic="a/1", limit=1)
    assert (list(outcomes(first)), first["more"]) == (["away"], True)


async def test_a_message_is_found_by_its_time(durable_broker: Broker) -> None:
    broker = durable_broker
    await broker.offline_session(b"dev", b"#")
    publisher = await broker.connect(b"p", clean=True)
    times = []
    for _ in range(5):
        broker.clock.advance(ms=60_000)
        times.append(broker.clock.now_ms())
        await publisher.deliver(b"a", b"1")
        await publisher.deliver(b"b", b"1", b"2")
    for i, at_ms in enumerate(times):
        for later_ms in (0, 59_999):
            found = await traced(broker, "a", at_ms=at_ms + later_ms)
            assert (found["message"]["offset"], found["message"]["stored_ms"]) == (3 * i + 1, at_ms)
    assert (await traced(broker, "b"))["message"]["offset"] == 15
    with pytest.raises(OperationRefused, match="no message of 'a' from then or before"):
        await traced(broker, "a", at_ms=times[0] - 1)


async def test_a_message_deleted_by_a_limit_is_lost_only_for_the_offline_session() -> None:
    async with running(max_messages=1, on_history_pruned="skip") as broker:
        had = await broker.subscriber(b"had", b"a")
        await broker.offline_session(b"dev", b"a")
        publisher = await broker.connect(b"p", clean=True)
        for payload in (b"1", b"2"):
            await publisher.deliver(b"a", payload)
        await had.publishes(2)
        await had.disconnect()
        await run_retention(broker.core)
        told = await traced(broker, "a", offset=1)
        assert told["message"] == {"offset": 1, "topic": "a"}
        assert outcomes(told) == {"dev": "lost", "had": "delivered"}
        with pytest.raises(OperationRefused, match="name its topic"):
            await traced(broker, offset=1)


async def test_an_acknowledged_message_within_a_later_gap_stays_delivered() -> None:
    async with running(max_messages=1, on_history_pruned="skip") as broker:
        device = await broker.subscriber(b"dev", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1", b"2")
        _, second = await device.publishes(2, ack=False)
        device.send(Puback(second.packet_id))
        await device.disconnect()
        await publisher.deliver(b"a", b"3", b"4")
        await run_retention(broker.core)
        device = await broker.connect(b"dev")
        assert await device.payloads(1) == [b"4"]
        await device.disconnect()
        told = [outcomes(await traced(broker, "a", offset=offset))["dev"] for offset in (1, 2, 3)]
        assert told == ["lost", "delivered", "lost"]


async def test_a_compacted_message_is_still_traced_as_delivered(broker: Broker) -> None:
    client = await broker.subscriber(b"dev", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1")
    await client.publishes(1)
    await client.disconnect()
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert outcomes(await traced(broker, "a")) == {"dev": "delivered"}


async def test_expired_and_superseded_messages_are_not_traced_as_delivered() -> None:
    rules = {"last": {"keep": "latest"}}
    async with running(filters=_rules(rules)) as broker:
        await broker.offline_session(b"dev", b"#")
        publisher = await broker.connect(b"p", clean=True, version=5)
        publisher.publish(b"short", properties=Properties([(Property.MESSAGE_EXPIRY_INTERVAL, 1)]))
        for payload in (b"1", b"2"):
            publisher.publish(b"last", payload)
        await publisher.until_ping()
        broker.clock.advance(ms=1_000)
        assert outcomes(await traced(broker, offset=1)) == {"dev": "expired"}
        assert outcomes(await traced(broker, offset=2)) == {"dev": "superseded"}
        assert outcomes(await traced(broker, offset=3)) == {"dev": "waits"}
        client = await broker.connect(b"dev")
        await client.publishes(1)
        await client.disconnect()
        assert outcomes(await traced(broker, offset=1)) == {"dev": "expired"}


def _rules(rules: dict[str, Any]) -> Any:
    from broker_ext.config.filters import filter_rules  # noqa: PLC0415

    return filter_rules(rules)


async def test_a_message_without_attempts_left_is_traced_as_a_dead_letter() -> None:
    async with running(max_delivery_attempts=1) as broker:
        publisher = await broker.connect(b"p", clean=True)
        client = await broker.subscriber(b"dev", b"a")
        await publisher.deliver(b"a", b"poison")
        await client.next(Publish)
        await client.cut()
        client = await broker.connect(b"dev")
        await client.quiet()
        assert outcomes(await traced(broker, "a")) == {"dev": "dead letter"}


async def test_a_shared_subscription_is_traced_under_its_group_name(broker: Broker) -> None:
    await broker.offline_session(b"dev", b"$share/g/a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1")
    assert outcomes(await traced(broker, "a")) == {"$share/g/a": "waits"}


async def test_a_trace_without_arguments_or_of_an_unknown_message_is_refused(
    broker: Broker,
) -> None:
    for where, code in (({}, 400), ({"topic": "x"}, 404), ({"offset": 7}, 404)):
        with pytest.raises(OperationRefused) as refused:
            await trace(broker.core, **where)  # type: ignore[arg-type]
        assert refused.value.code == code


async def test_a_message_is_found_by_its_time_between_deleted_ones(durable_broker):
    broker = durable_broker
    await broker.offline_session(b"dev", b"a")
    await broker.offline_session(b"gone", b"b")
    publisher = await broker.connect(b"p", clean=True)
    times = []
    for _ in range(4):
        times.append(broker.clock.now_ms())
        await publisher.deliver(b"a", b"1")
        await publisher.deliver(b"b", *[b"x" * 1000] * 9)
        broker.clock.advance(ms=60_000)
    await broker.core.forget(b"gone")
    await run_retention(broker.core)
    assert (await broker.store.log()).messages == 4
    found = [(await traced(broker, "a", at_ms=at_ms))["message"]["offset"] for at_ms in times]
    assert found == [1, 11, 21, 31]


async def test_a_topic_that_has_only_a_retained_message_shows_that_message(broker, tmp_path):
    publisher = await broker.connect(b"lamp", clean=True)
    publisher.publish(b"state", b"on", qos=0, retain=True)
    await publisher.quiet()
    found = await traced(broker, "state")
    assert (found["message"]["offset"], found["retained"]["origin"]) == (0, "lamp")
    async with controlled(broker, tmp_path):
        printed = (await command(tmp_path, "trace", "state")).output
    assert printed.startswith("retained message of state, from lamp, QoS 0, 2 B\n")
    with pytest.raises(OperationRefused, match="from then or before"):
        await traced(broker, "state", at_ms=broker.clock.now_ms() - 1)


async def test_a_number_is_a_topic_if_it_is_no_offset_or_on_request(broker, tmp_path):
    await broker.offline_session(b"pump", b"#")
    publisher = await broker.connect(clean=True)
    for topic in (b"12345", b"1", b"0", b"9" * 30):
        await publisher.deliver(topic, b"x")
    async with controlled(broker, tmp_path):
        for given, expected in (
            (["12345"], "message 1 of 12345,"),
            (["1"], "message 1 of 12345,"),
            (["--topic", "1"], "message 2 of 1,"),
            (["0"], "message 3 of 0,"),
            (["9" * 30], "message 4 of 999"),
            (["77"], "there is no message 77 yet"),
            (["77"], "the history has no message of '77'"),
        ):
            assert expected in (await command(tmp_path, "trace", *given)).output
