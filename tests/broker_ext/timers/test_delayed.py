"""Delayed messages on a manual clock, through crashes and a failing disk."""

import asyncio
import json
import random
from datetime import datetime, timedelta

import pytest

from broker_ext import StoreFull, StoreUnavailable
from broker_ext.inline.outputs import Cancellation
from broker_ext.inline.publish_checks import encode_output
from broker_ext.timers.delayed import DELAYED, LOSS_NAME
from broker_ext.timers.release import SLICE_MESSAGES
from storage.api import PutState
from storage.api.generations import later_generation
from storage.system.timeline import utc
from tests.storage import faults
from tests.support.mqtt import running
from tests.support.waiting import until

RECOVERY_S = 150


async def delay(broker, payload, seconds, topic="cmd/a", *, wait=True, **options):
    output = encode_output(topic, payload, delay=seconds, **options)
    await broker.core.publisher.publish(output, wait=wait)


async def after(broker, seconds):
    broker.clock.advance(ms=round(seconds * 1000))
    await broker.core.release.release_due()
    await broker.settled()


async def restart(broker):
    await broker.crash_and_restart()
    broker.core.release.start(RECOVERY_S)


def pending(broker, **page):
    return [one.message.payload for one in broker.core.delayed.pending(**page)]


@pytest.fixture
async def broker(broker):
    await broker.offline_session(b"logger", b"log/#")
    return broker


@pytest.mark.promise("P22a", "P22b")
async def test_random_steps_and_crashes_publish_what_a_model_says(durable_broker, seed):
    broker, rng = durable_broker, random.Random(seed)  # noqa: S311
    await broker.offline_session(b"valve", b"cmd/#")
    model, expected, now_s = {}, [], 0
    for number in range(150):
        key, move = rng.choice(["a", "b", "c", None]), rng.random()
        if move < 0.5:
            seconds = rng.randrange(-2, 20)
            await delay(broker, number, seconds, key=key)
            model[key or number] = now_s + seconds, number
        elif move < 0.65 and key:
            assert await broker.core.publisher.cancel(key) == (model.pop(key, None) is not None)
        elif move < 0.7:
            await restart(broker)
        else:
            seconds = rng.randrange(5)
            now_s += seconds
            await after(broker, seconds)
            expected += sorted(one for one in model.values() if one[0] <= now_s)
            model = {name: one for name, one in model.items() if one[0] > now_s}
    assert await broker.history() == [b"%d" % number for _, number in expected]
    assert pending(broker) == [b"%d" % number for _, number in sorted(model.values())]
    assert len(await broker.store.states_page(DELAYED.prefix)) == len(model)


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.promise("P22a", "P22h")
async def test_a_message_whose_commit_a_crash_prevents_is_sent_only_afterwards(broker, qos):
    await delay(broker, "close", 60, qos=qos)
    valve = await broker.subscriber(b"valve", (b"cmd/a", 2), clean=True)
    broker.store.hang_submit()
    broker.clock.advance(ms=60_000)
    releasing = asyncio.create_task(broker.core.release.release_due())
    await until(lambda: not broker.core.delayed)
    await valve.quiet()
    releasing.cancel()
    await restart(broker)
    valve = await broker.subscriber(b"valve", (b"cmd/a", 2), clean=True)
    await after(broker, 0)
    assert await valve.payloads(1) == [b"close"]
    await restart(broker)
    assert pending(broker) == []


@pytest.mark.promise("P22c")
async def test_a_cancel_wins_while_the_due_message_waits_for_the_store(broker):
    await delay(broker, "cancelled", 1, "log/a", key="a")
    await delay(broker, "kept", 1, "log/a")
    release, may_go_on = broker.core.release, asyncio.Event()
    release._wait_for_space = lambda _: may_go_on.wait()
    releasing = asyncio.create_task(after(broker, 1))
    await until(release._releasing.locked)
    assert await broker.core.publisher.cancel("a")
    may_go_on.set()
    await releasing
    assert await broker.history() == [b"kept"]


async def test_overdue_messages_keep_their_order_across_slices_and_qos(broker):
    count = 2 * SLICE_MESSAGES + 5
    valve = await broker.subscriber(b"valve", b"cmd/a", clean=True)
    for number in reversed(range(count)):
        await delay(broker, number, number, qos=int(number % 50 != 7), wait=False)
    await after(broker, count)
    received = await valve.payloads(count)
    assert received == [b"%d" % number for number in range(count)]


async def test_expiry_counts_from_the_due_time_and_an_expired_message_is_counted(broker):
    await delay(broker, "stale", 60, "log/a", expiry=10, retain=True)
    await delay(broker, "fresh", 60, "log/a", expiry=30)
    await after(broker, 80)
    assert await broker.history() == [b"fresh"]
    assert broker.core.metrics.expired_messages == 1
    assert broker.core.retained.get(b"log/a") is None
    (entry,) = await broker.store.fetch([1])
    assert entry.expires_ms == broker.clock.now_ms() + 10_000


async def test_at_a_limit_a_key_can_be_replaced_and_cancelled():
    async with running(max_delayed_messages=2, max_delayed_bytes=100) as broker:
        await delay(broker, "x", 60, key="a")
        assert not broker.core.delayed.is_full
        with pytest.raises(ValueError, match="max_delayed_bytes"):
            await delay(broker, "x" * 90, 60, key="b")
        await delay(broker, "x" * 87, 60, key="b")
        assert broker.core.delayed.is_full
        with pytest.raises(StoreFull, match="max_delayed_messages"):
            await delay(broker, "", 60, key="c")
        with pytest.raises(StoreFull, match="max_delayed_bytes"):
            await delay(broker, "larger", 60, key="a")
        await delay(broker, "y", 60, key="a")
        assert await broker.core.publisher.cancel("b")
        assert pending(broker) == [b"y"]
        assert broker.core.delayed.bytes == len("cmd/a" + "y" + "a")


async def test_a_nearly_full_disk_refuses_delays_but_not_cancels_and_due_messages(broker):
    await delay(broker, "due", 60, "log/a")
    await delay(broker, "cancelled", 60, "log/a", key="a")
    committer = broker.core.committer
    committer.note_space(is_nearly_full=True)
    with pytest.raises(StoreUnavailable):
        await delay(broker, "refused", 60)
    assert await broker.core.publisher.cancel("a")
    committer.note_space(is_nearly_full=True)
    await after(broker, 60)
    assert await broker.history() == [b"due"]


async def test_a_damaged_message_is_listed_as_lost_once(broker):
    await delay(broker, "damaged", 60)
    await delay(broker, "intact", 60)
    await broker.core.committer.apply(PutState(DELAYED.numbered(1), b"\xc1"))
    await restart(broker)
    assert broker.core.metrics.dropped_damaged == 1
    await broker.settled()
    await restart(broker)
    assert pending(broker) == [b"intact"]
    losses = [(one.client_id, one.reason, one.messages) for one in broker.core.losses.recent]
    assert losses == [(LOSS_NAME, "damaged", 1)]


async def test_only_the_first_start_after_a_restore_warns_of_pending_messages(broker, caplog):
    await delay(broker, "close", 60)
    await broker.restart()
    await broker.stop()
    faults.restore(broker.store.inner, later_generation())
    await broker.start()
    await broker.restart()
    assert caplog.text.count("1 pending delayed message(s) may already have been sent") == 1


async def test_pages_continue_after_a_message_that_has_gone(broker):
    for number in range(4):
        await delay(broker, number, 60)
    _, second, *_ = broker.core.delayed.pending()
    assert await broker.core.publisher.cancel_number(second.number)
    assert not await broker.core.publisher.cancel_number(second.number)
    assert pending(broker, after=(second.due_ms, second.number)) == [b"2", b"3"]


@pytest.mark.parametrize(
    "options",
    [
        {"key": "a"},
        {"delay": "soon"},
        {"delay": float("nan")},
        {"delay": float("inf")},
        {"delay": datetime(2030, 1, 1)},  # noqa: DTZ001
        {"delay": datetime.fromisoformat("9999-01-01T00:00Z")},
        {"delay": 1, "key": ""},
        {"delay": 1, "key": 7},
        {"delay": 1, "key": "k" * 4097},
    ],
)
def test_a_delay_or_key_that_cannot_work_is_refused(options):
    with pytest.raises((ValueError, TypeError), match=r"delay|key"):
        encode_output("cmd/a", "x", **options)


# ------------------------------------------------------------------------------- after a start


async def test_an_overdue_message_waits_for_a_clean_session_and_delays_no_other(broker):
    await delay(broker, "close", 10)
    await delay(broker, "cancelled", 11, key="a")
    await delay(broker, "retained", 12, "state/a", retain=True)
    await delay(broker, "logged", 13, "log/a")
    await restart(broker)
    await delay(broker, "newer than the start", 14, "cmd/b")
    await after(broker, 20)
    assert await broker.history() == [b"logged"]
    assert broker.core.retained.get(b"state/a").payload == b"retained"
    assert pending(broker) == [b"close", b"cancelled"]
    assert await broker.core.publisher.cancel("a")
    await restart(broker)
    await after(broker, RECOVERY_S - 1)
    valve = await broker.subscriber(b"valve", b"cmd/+", clean=True)
    await after(broker, 0)
    assert await valve.payloads(1) == [b"close"]
    assert pending(broker) == []


async def test_a_waiting_message_precedes_a_later_one_of_its_topic(broker):
    await delay(broker, "first", 10)
    await restart(broker)
    await after(broker, 10)
    await delay(broker, "second", 0)
    valve = await broker.subscriber(b"valve", b"cmd/a", clean=True)
    broker.core.release._filters_seen = broker.core.router.filters_added  # not noticed yet
    await after(broker, 0)
    assert await valve.payloads(2) == [b"first", b"second"]


NEWER = {
    "plain": {},
    "qos0": {"qos": 0},
    "retained": {"retain": True},
    "delayed": {"delay": 0},
    "delayed qos0": {"delay": 0, "qos": 0},
}


@pytest.mark.parametrize("newer", NEWER)
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize("is_set_aside", [False, True])
@pytest.mark.promise("P22d")
async def test_a_newer_message_first_publishes_the_overdue_ones(broker, newer, qos, is_set_aside):
    await delay(broker, "open", 10, qos=qos)
    await delay(broker, "not due", 99)
    await restart(broker)
    if is_set_aside:
        await after(broker, 11)
    else:
        broker.clock.advance(ms=11_000)
    valve = await broker.subscriber(b"valve", b"cmd/a", clean=True)
    await broker.core.publisher.publish(encode_output("cmd/a", "close", **NEWER[newer]))
    await after(broker, 0)
    assert await valve.payloads(2) == [b"open", b"close"]
    assert pending(broker) == [b"not due"]


@pytest.mark.parametrize("newer", [*NEWER, "only retained"])
async def test_a_newer_message_ends_the_wait_even_without_a_subscriber(broker, newer, caplog):
    await delay(broker, "open", 10)
    await delay(broker, "waits", 10, "cmd/b")
    await restart(broker)
    await after(broker, 10)
    if newer in NEWER:
        await broker.core.publisher.publish(encode_output("cmd/a", "close", **NEWER[newer]))
    else:
        broker.core.router.retain(b"cmd/a", b"close", 1)
    await after(broker, 0)
    assert pending(broker) == [b"waits"]
    assert "a newer message to 'cmd/a' ends the wait" in caplog.text


@pytest.mark.parametrize("session", ["clean", "persistent", "beside an offline one", "shared"])
@pytest.mark.promise("P22h")
async def test_qos0_that_a_newer_message_releases_is_sent_only_after_its_commit(broker, session):
    await delay(broker, "open", 10, qos=0)
    if session == "beside an offline one":
        await broker.offline_session(b"other", b"cmd/a")
    topic_filter = b"$share/g/cmd/a" if session == "shared" else b"cmd/a"
    valve = await broker.subscriber(b"valve", topic_filter, clean=session in {"clean", "shared"})
    await broker.settled()
    broker.clock.advance(ms=10_000)
    broker.store.hang_submit()
    broker.core.router.publish(b"cmd/a", b"close", 0)
    await valve.quiet()
    await restart(broker)
    assert pending(broker) == [b"open"]


async def test_due_messages_of_many_topics_share_a_commit_whatever_their_qos(broker):
    for number in range(SLICE_MESSAGES):
        await delay(broker, number, 10, f"log/{number}", qos=number % 2, wait=False)
    broker.clock.advance(ms=10_000)
    assert len(broker.core.release._next_slice()) == SLICE_MESSAGES


async def test_equal_moments_keep_the_order_of_the_calls(broker):
    moment = utc(broker.core.timeline.date_of(broker.clock.now_ms())) + timedelta(minutes=1)
    for payload in "on", "off":
        await delay(broker, payload, moment, "log/a")
        await after(broker, 1)
    await after(broker, 57.9)
    assert await broker.history() == []
    await after(broker, 0.1)
    assert await broker.history() == [b"on", b"off"]


@pytest.mark.parametrize("retain", [False, True])
async def test_a_message_that_expires_unpublished_is_reported(caplog, retain):
    async with running(receipts=["cmd/#"]) as broker:
        backend = await broker.subscriber(b"backend", b"$events/dropped/#", clean=True)
        broker.core.router.retain(b"cmd/0", b"open", 1)
        for number in range(5):
            await delay(broker, "close", 10, f"cmd/{number}", expiry=5, retain=retain)
        await after(broker, 15)
        receipts = [json.loads(one) for one in await backend.payloads(5)]
        assert [(one["topic"], one["reason"], one["in_flight"]) for one in receipts] == [
            (f"cmd/{number}", "expired", False) for number in range(5)
        ]
        assert (broker.core.retained.get(b"cmd/0") is None) == retain
        (problem,) = broker.core.events.problems.of("", broker.clock.now_ms(), is_online=False)
        assert problem.kind == "delayed_expired"
        assert problem.text.startswith("5 delayed")
        assert ("cmd/2" in problem.text, "cmd/3" in problem.text) == (True, False)
        assert caplog.text.count("has expired before it could be published") == 3


async def test_the_report_of_expired_messages_lasts_its_day_through_restarts(broker):
    await delay(broker, "close", 10, "cmd/1", expiry=5)
    await after(broker, 15)
    for hours, kinds in (23, ["delayed_expired"]), (1, []):
        broker.clock.advance(ms=hours * 3_600_000)
        await broker.restart()
        found = broker.core.events.problems.of("", broker.clock.now_ms(), is_online=False)
        assert [one.kind for one in found] == kinds


async def test_a_message_that_expires_after_it_was_published_is_no_problem(broker):
    await delay(broker, "close", 10, "log/a", expiry=5)
    await after(broker, 10)
    await after(broker, 10)
    assert broker.core.events.problems.of("", broker.clock.now_ms(), is_online=False) == []


async def test_the_answers_of_one_call_fit_together_or_not_at_all():
    def delays(*keys, size=1):
        return [encode_output("cmd/a", "x" * size, delay=60, key=key) for key in keys]

    async with running(max_delayed_messages=2, max_delayed_bytes=100) as broker:
        publisher = broker.core.publisher
        with pytest.raises(StoreFull, match="max_delayed_messages"):
            await publisher.prepare(delays("a", None, None))
        with pytest.raises(StoreFull, match="max_delayed_bytes"):
            await publisher.prepare(delays("a", "b", size=50))
        answers = [*delays("a", "b", "a", "b", size=40), Cancellation("a"), *delays("c")]
        await publisher.prepare(answers)
        publisher.route(answers)
        assert [one.key for one in broker.core.delayed.pending()] == ["b", "c"]


async def test_the_wait_for_a_subscriber_ends_with_the_recovery_delay(broker):
    await delay(broker, "unheard", 10)
    await restart(broker)
    await after(broker, RECOVERY_S - 1)
    assert pending(broker) == [b"unheard"]
    assert broker.core.release.next_due_ms == broker.clock.now_ms() + 1000
    await after(broker, 1)
    assert pending(broker) == []
    assert broker.core.metrics.published == 1
