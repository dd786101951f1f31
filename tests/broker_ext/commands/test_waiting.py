"""A command waits until its device can take it, and leaves as soon as the obstacle ends.

No periodic sweep runs unless a test calls ``after``, so a missed wake-up fails the test.
"""

import asyncio
import gc
import time
from datetime import timedelta

import pytest

from broker_ext import StoreFull
from broker_ext.commands import service
from broker_ext.config.settings import FilterRule
from broker_ext.inline.publish_checks import encode_command, encode_output
from broker_ext.wire import Properties, Property, Puback, Publish, Suback, packet_ends
from storage.system.timeline import utc
from tests.broker_ext.commands.steps import after, cancel, found, outcome, publish, send, status
from tests.support.retention import run_retention
from tests.support.waiting import until

NARROW = {"version": 5, "properties": Properties(((Property.RECEIVE_MAXIMUM, 1),))}
LATEST = (FilterRule(b"cmd/#", keep_latest=True),)


async def with_suback(broker, door, *filters):
    """Subscribe, and return the payloads that follow the SUBACK in the same write."""
    writes = []
    broker.session(b"door").peer.channel.on_sent = writes.append
    door.send_subscribe(*filters)
    await door.next(Suback)
    following = len(list(packet_ends(writes[0]))) - 1
    return [bytes((await door.next(Publish)).payload) for _ in range(following)]


# ---------------------------------------------------------------------------------- wake-ups


@pytest.mark.promise("P25e")
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_command_that_answers_a_birth_follows_the_suback_in_one_write(broker, clean, qos):
    door = await broker.connect(b"door", clean=clean)
    await send(broker)
    assert await status(broker) == "pending (no_subscriber)"
    assert await with_suback(broker, door, (b"cmd/door", qos)) == [b"a"]


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_clean_session_gets_the_retained_message_and_then_the_command(broker, qos):
    await publish(broker, "off", retain=True)
    await send(broker, "on")
    door = await broker.connect(b"door", clean=True)
    assert await with_suback(broker, door, (b"cmd/door", qos)) == [b"off", b"on"]
    await door.quiet()


@pytest.mark.parametrize("clean", [False, True])
async def test_each_subscribe_of_a_row_is_followed_by_its_own_commands(broker, clean):
    """So a device that subscribes topic by topic can change the order of its commands."""
    for topic in "abc":
        await send(broker, topic, topic=topic)
    door = await broker.connect(b"door", clean=clean)
    for topic in b"c", b"a", b"b":
        door.send_subscribe(topic)
    packets = [await door.any() for _ in range(6)]
    assert [type(one) for one in packets[::2]] == [Suback] * 3
    assert [one.payload for one in packets[1::2]] == [b"c", b"a", b"b"]


@pytest.mark.promise("P25h")
@pytest.mark.parametrize("clean", [False, True])
async def test_one_subscribe_gets_the_commands_of_all_its_topics_in_their_order(broker, clean):
    for name in "b1", "mistyped", "a1", "b2":
        await send(broker, name, topic=name[0])
    door = await broker.connect(b"door", clean=clean)
    assert await with_suback(broker, door, b"a", b"b") == [b"b1", b"a1", b"b2"]


async def test_a_large_command_follows_the_suback(broker):
    await send(broker, payload=bytes(600_000))
    door = await broker.connect(b"door", clean=True)
    door.send_subscribe(b"cmd/door")
    await door.next(Suback)
    assert await door.payloads(1) == [bytes(600_000)]


async def test_a_stalled_store_holds_a_suback_only_for_a_while(broker, monkeypatch):
    monkeypatch.setattr("broker_ext.sessions.first_messages.WAIT_MAX_S", 0.01)
    await send(broker)
    door = await broker.connect(b"door", clean=True)
    gate = broker.store.hang_submit()
    assert await with_suback(broker, door, b"cmd/door") == []
    gate.release()
    assert await door.payloads(1) == [b"a"]


async def test_a_resumed_session_has_its_commands_when_it_sleeps_at_its_suback(broker):
    await broker.offline_session(b"door", b"cmd/door")
    await send(broker)
    door = await broker.connect(b"door")
    door.send_subscribe(b"cmd/door")
    assert [type(await door.any()) for _ in range(2)] == [Publish, Suback]


@pytest.mark.promise("P25b", "P25c")
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("qos", [1, 2])
async def test_each_acknowledgement_lets_the_next_command_go(broker, clean, qos):
    door = await broker.subscriber(b"door", (b"cmd/door", qos), clean=clean, **NARROW)
    for name in "abcd":
        await send(broker, name)
    assert (await status(broker, "d"), await cancel(broker, "d")) == ("pending (queued)", True)
    for name in b"a", b"b", b"c":
        assert await door.payloads(1) == [name]
    assert await outcome(broker, "c") == "delivered"


async def test_a_refusal_lets_the_next_command_go(broker):
    door = await broker.subscriber(b"door", b"cmd/door", **NARROW)
    await send(broker, "a")
    await send(broker, "b")
    (first,) = await door.publishes(1, ack=False)
    door.send(Puback(first.packet_id, 0x80))
    assert (await door.payloads(1), await status(broker)) == ([b"b"], "unknown (rejected)")


async def test_a_subscribe_with_a_start_position_lets_a_command_go(broker):
    await broker.restart(retain_for_s=3600)
    await send(broker)
    door = await broker.connect(b"door", clean=True, version=5)
    position = Properties(((Property.USER_PROPERTY, (b"previous-count", b"1")),))
    await door.subscribe(b"cmd/door", properties=position)
    assert await door.payloads(1) == [b"a"]


async def test_a_command_that_is_too_large_blocks_no_other_and_waits_for_new_firmware(broker):
    small = Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))
    door = await broker.subscriber(b"door", b"cmd/#", version=5, properties=small)
    await send(broker, "a", bytes(100), topic="cmd/large")
    await send(broker, "b")
    assert (await door.payloads(1), await status(broker)) == ([b"b"], "pending (too_large)")
    await door.disconnect()
    assert await (await broker.connect(b"door", version=5)).payloads(1) == [bytes(100)]


# ----------------------------------------------------------------------------- topic plugins


@pytest.mark.parametrize("clean", [False, True])
async def test_a_topic_that_a_plugin_denies_waits_and_blocks_no_other(broker, answers, clean):
    answers |= {b"cmd/a": False, b"cmd/never": False}
    door = await broker.subscriber(b"door", b"cmd/#", clean=clean)
    for name in "a", "never", "b":
        await send(broker, name, topic=f"cmd/{name}", expiry=60)
    assert (await door.payloads(1), await status(broker)) == ([b"b"], "pending (forbidden)")
    answers[b"cmd/a"] = True
    await after(broker)
    assert await door.payloads(1) == [b"a"]
    await after(broker, 60)
    assert await status(broker, "never") == "dropped (forbidden)"


@pytest.mark.promise("P25b", "P25c")
async def test_a_reload_lets_a_denied_command_go(broker, answers):
    answers[b"cmd/door"] = False
    door = await broker.subscriber(b"door", b"cmd/door")
    await send(broker)
    await until(lambda: broker.core.commands.devices.queues[b"door"].denied)
    answers.clear()
    broker.session(b"door").denials.recheck()
    assert await door.payloads(1) == [b"a"]


@pytest.mark.parametrize("failure", [None, OSError("the server is down")])
async def test_a_plugin_that_fails_neither_allows_nor_denies_a_command(broker, answers, failure):
    answers[b"cmd/door"] = failure
    door = await broker.subscriber(b"door", b"cmd/door", clean=True)
    await send(broker)
    await until(lambda: broker.core.commands.devices.queues[b"door"].question is None)
    assert await status(broker) == "pending (queued)"
    answers.clear()
    await after(broker)
    assert await door.payloads(1) == [b"a"]


@pytest.mark.usefixtures("answers")
@pytest.mark.parametrize("clean", [False, True])
async def test_a_suback_waits_for_the_plugin_that_allows_its_command(broker, clean):
    await send(broker)
    door = await broker.connect(b"door", clean=clean)
    assert await with_suback(broker, door, b"cmd/door") == [b"a"]


@pytest.mark.usefixtures("answers")
async def test_a_message_does_not_overtake_a_command_that_waits_for_a_plugin(broker):
    door = await broker.subscriber(b"door", b"cmd/door")
    await asyncio.gather(send(broker, "open"), publish(broker, "shut"))
    assert await door.payloads(2) == [b"open", b"shut"]


# --------------------------------------------------------------- a backlog loses the command


@pytest.mark.promise("P25g")
async def test_a_newer_message_under_keep_latest_drops_the_waiting_command(broker):
    await broker.restart(filters=LATEST)
    await broker.offline_session(b"door", b"cmd/#")
    await send(broker, "a")
    await send(broker, "scheduled", delay=60)
    await publish(broker, "newer")
    assert await status(broker, "a") == "dropped (superseded)"
    assert await status(broker, "scheduled") == "pending (scheduled)"
    assert await broker.history() == [b"newer"]


@pytest.mark.promise("P25g")
async def test_a_newer_message_drops_the_command_of_a_device_without_a_backlog(broker):
    logger = await broker.subscriber(b"logger", b"cmd/#")
    await send(broker)
    await publish(broker, "newer")
    assert await logger.payloads(1) == [b"newer"]
    assert await status(broker) == "dropped (no_subscriber)"


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_command_that_is_superseded_in_its_backlog_ends(broker, restarts):
    await broker.restart(filters=LATEST)
    await broker.offline_session(b"door", b"cmd/#")
    await send(broker)
    await publish(broker, "supersedes nothing", qos=0)
    await after(broker)
    assert await status(broker) == "pending (sent)"
    await publish(broker, "newer")
    if restarts:
        await broker.crash_and_restart()
    await after(broker)
    assert await status(broker) == "unknown (superseded)"


@pytest.mark.parametrize("is_online", [False, True])
async def test_a_command_in_flight_is_not_superseded(broker, is_online):
    await broker.restart(filters=LATEST)
    door = await broker.subscriber(b"door", b"cmd/#")
    await send(broker)
    await door.publishes(1, ack=False)
    if not is_online:
        await door.disconnect()
    await publish(broker, "newer")
    await after(broker)
    assert await status(broker) == "pending (sent)"


@pytest.mark.promise("P25i")
@pytest.mark.parametrize(
    ("limit", "policy", "reason"),
    [
        ("max_held_messages", "reset", "session_ended"),
        ("max_messages", "reset", "session_ended"),
        ("max_messages", "skip", "retention"),
    ],
)
async def test_a_command_that_a_limit_deletes_ends(broker, limit, policy, reason):
    await broker.restart(on_history_pruned=policy, **{limit: 10})
    await broker.offline_session(b"door", b"cmd/door")
    await send(broker)
    for _ in range(40):
        await publish(broker, "newer")
    await run_retention(broker.core)
    await after(broker)
    assert await status(broker) == f"unknown ({reason})"


async def test_a_command_in_the_backlog_of_a_forgotten_session_ends(broker):
    await broker.offline_session(b"door", b"cmd/door")
    await send(broker)
    await publish(broker, "newer")
    await broker.core.forget(b"door")
    assert await status(broker) == "unknown (session_ended)"


# ------------------------------------------------------------------------ deadlines and limits


@pytest.mark.promise("P25d")
async def test_a_repeat_after_the_deadline_of_its_order_sends_nothing(broker):
    await broker.restart(keep_commands_for_s=86_400)
    door = await broker.subscriber(b"door", b"cmd/door")
    now = utc(broker.core.committer.timeline.date_of(broker.clock.now_ms()))
    await send(broker, "late", expiry=now - timedelta(seconds=1))
    await send(broker, expiry=now + timedelta(seconds=30))
    assert await door.payloads(1) == [b"a"]
    assert (await outcome(broker), await status(broker, "late")) == (
        "delivered",
        "dropped (expired)",
    )
    told = await found(broker)
    assert (told.topic, told.accepted_at, told.sent_at, told.ended_at) == (
        "cmd/door",
        now,
        now,
        now,
    )
    await after(broker, 2 * 86_400)
    await send(broker, expiry=now + timedelta(seconds=30))
    assert await status(broker) == "unknown (forgotten)"
    await door.quiet()


async def test_the_log_names_each_device_without_a_subscription_once(broker, caplog):
    for name, device in ("a", "sleeper"), ("b", "sleeper"), ("c", "mistyped"):
        await send(broker, name, device=device)
        assert await status(broker, name) == "pending (no_subscriber)"
    assert [caplog.text.count(f"id {one!r}") for one in ("sleeper", "mistyped")] == [1, 1]


async def test_a_topic_takes_a_limited_number_of_unsent_commands(broker, monkeypatch):
    monkeypatch.setattr(service, "TOPIC_COMMANDS_MAX", 2)
    await send(broker, "a")
    await send(broker, "b", delay=60)
    with pytest.raises(StoreFull, match="2 unsent commands of a topic"):
        await send(broker, "c")
    await send(broker, "a")
    await send(broker, "other", topic="cmd/other")
    await cancel(broker, "a")
    await send(broker, "c")


async def test_a_refusal_names_the_devices_that_hold_the_most(broker):
    await broker.restart(max_open_command_bytes=10_000)
    await send(broker, "a")
    await send(broker, "b")
    await send(broker, "large", bytes(7000), "dor 7")
    with pytest.raises(StoreFull, match=r"'dor 7' \(1\), 'door' \(2\).* --recall-all 'dor 7'`"):
        await send(broker, "c", bytes(1000))
    assert await broker.core.publisher.recall_all(b"dor 7") == (1, 0)
    await send(broker, "c", bytes(1000))


async def test_a_cancelled_wait_leaves_nothing(broker):
    await send(broker)
    waiting = [asyncio.create_task(outcome(broker)) for _ in range(3)]
    table = broker.core.commands.table
    await until(lambda: table._changed)
    for one in waiting:
        one.cancel()
    await asyncio.wait(waiting)
    del one, waiting
    await broker.settled()
    gc.collect()
    assert not table._changed
    assert not broker.core.commands.lookups._held


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"device": "door+1"}, ValueError, "^device has a"),
        ({"device": 7}, TypeError, "^device must be str"),
        ({"response_topic": True}, TypeError, "^response_topic must be str"),
        ({"topic": b"cmd"}, TypeError, "^topic must be str"),
        ({"id": ""}, ValueError, "^id must have"),
        ({"expiry": utc(0).replace(tzinfo=None)}, ValueError, "^expiry is a datetime without"),
    ],
)
def test_an_error_names_its_argument(arguments, error, text):
    with pytest.raises(error, match=text):
        encode_command(**{"device": "door", "payload": "", "expiry": 1} | arguments)


def test_a_client_id_may_have_a_wildcard_if_the_topic_has_none():
    assert encode_command("door+1", "", expiry=1, topic="cmd/1").device == "door+1"


@pytest.mark.parametrize("argument", ["expiry", "delay"])
def test_a_unix_time_is_no_span(argument):
    with pytest.raises(ValueError, match=f"^{argument} .* looks like a Unix time"):
        encode_output("cmd/door", "", **{argument: time.time() + 30})
