"""Rejected topics, loops and blocked event loops are reported, and a healthy day is not."""

import asyncio
import random
import time

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.problems import problems as report
from broker_ext.handlers import blocking, monitor, rejected_topics
from storage.commit import duration
from tests.broker_ext.inline.programs import Readings, add, idle, look, problems, publish, queue
from tests.support.waiting import TIMEOUT_S, until


async def findings(broker, directory):
    """The client and the kind of each problem, and the names of the checks that are not ok."""
    is_ready, health = await Health(broker.core, directory, lambda: True).ready()
    assert is_ready
    checks = {one["name"] for one in health["checks"] if one["state"] != "ok"} - {"disk"}
    rows = (await report(broker.core))["problems"]
    return [(one["client_id"], one["kind"]) for one in rows], checks


@pytest.mark.thorough
async def test_a_healthy_day_with_deploys_and_bad_payloads_raises_no_warning(
    broker, tmp_path, seed
):
    chance, stored, bad = random.Random(seed), [], 0  # noqa: S311 - the seed repeats a failure

    async def store(message):
        if message.topic != "s/alarm":
            stored.append(int(message.payload))
            if stored[-1] > 95:
                message.publish("s/alarm", "hot")

    for _deploy in range(6):
        await broker.restart()
        await add(broker, store, reject_on=ValueError)
        devices = [await broker.connect(b"device-%d" % number) for number in range(3)]
        for _quarter_hour in range(16):
            for number, device in enumerate(devices):
                readings = [b"%d" % n if n else b"bad" for n in chance.choices(range(100), k=15)]
                bad += readings.count(b"bad")
                await device.deliver(b"s/%d" % number, *readings)
            await idle(broker)
            await broker.core._sample()
            await broker.core.inline.unopened.look()
            assert await findings(broker, tmp_path) == ([], set())
            broker.clock.advance(ms=15 * 60_000)
    assert (await queue(broker)).dead == bad == 3 * 24 * 60 - len(stored) > 0


# --------------------------------------------------------------------------- rejected topics


async def reject_with_the_exception(messages):
    for message in messages:
        try:
            int(message.payload)
        except ValueError:
            message.reject()


@pytest.mark.parametrize("batch", [None, 50])
@pytest.mark.parametrize("end", ["a good reading", "silence"])
async def test_a_topic_whose_every_reading_is_rejected_is_listed(broker, tmp_path, batch, end):
    function = reject_with_the_exception if batch else Readings().store
    await add(broker, function, reject_on=ValueError, batch=batch)
    for _ in range(10):
        assert problems(broker) == {}
        await publish(broker, "old format", topic=b"s/old")
        await publish(broker, *range(20), "bad")
        await idle(broker)
    assert "messages to 's/old'. " in problems(broker)["topics_rejected"]
    assert (await findings(broker, tmp_path))[1] == set(), "one broken device wakes nobody"
    if end == "a good reading":
        await publish(broker, 1, topic=b"s/old")
    await idle(broker, after_ms=rejected_topics.LISTED_MS if end == "silence" else 0)
    assert problems(broker) == {}


async def test_filtering_with_a_bare_reject_is_not_listed(broker):
    await add(broker, lambda message: message.reject())
    await publish(broker, *range(15))
    await idle(broker)
    assert ((await queue(broker)).dead, problems(broker)) == (15, {})


async def test_the_number_of_counted_topics_is_limited(broker, monkeypatch):
    monkeypatch.setattr(rejected_topics, "TOPICS_MAX", 4)
    monkeypatch.setattr(rejected_topics, "IN_A_ROW_MIN", 1)
    await add(broker, Readings().store, reject_on=ValueError)
    for number in range(6):
        await publish(broker, "bad", topic=b"s/%d" % number)
    await idle(broker)
    assert "'s/2', 's/3', 's/4' and 1 more." in problems(broker)["topics_rejected"]


# ------------------------------------------------------------------------------------- loops


def counting_down(topic):
    async def answer(message):
        if left := int(message.payload):
            message.publish(topic, str(left - 1))

    return answer


@pytest.mark.parametrize("has_partner", [False, True])
async def test_a_loop_is_listed_and_its_listener_is_not(broker, tmp_path, has_partner):
    await add(broker, counting_down("t/1" if has_partner else "s/1"))
    await add(broker, counting_down("s/1"), "partner", ["t/#"])
    await add(broker, counting_down("archive"), "listener")
    await publish(broker, 110)
    await idle(broker)
    names = ["$inline/app", "$inline/partner"] if has_partner else ["$inline/app"]
    rows = [(name, "handler_loops") for name in names]
    assert await findings(broker, tmp_path) == (rows, {"handlers"})
    await look(broker, after_ms=monitor.LOOP_MS)
    assert await findings(broker, tmp_path) == ([], set())


async def test_many_short_chains_are_no_loop(broker):
    await add(broker, counting_down("s/1"))
    await publish(broker, *[5] * 60)
    await idle(broker)
    assert ((await look(broker)).handled, problems(broker)) == (360, {})


# ------------------------------------------------------------------------ a blocked event loop


@pytest.fixture
def short_times(monkeypatch):
    monkeypatch.setattr(blocking, "LOOK_S", 0.01)
    monkeypatch.setattr(duration, "HANGING_S", 0.1)


def block(*_):
    time.sleep(0.15)


@pytest.mark.usefixtures("short_times")
async def test_the_handler_that_blocks_is_named_while_it_still_blocks(broker, tmp_path, caplog):
    async def store(message):
        deadline_s = time.monotonic() + TIMEOUT_S
        while message.topic == "s/1" and time.monotonic() < deadline_s:
            if "handler 'app' blocks the event loop" in caplog.text:
                break
            block()
        await asyncio.sleep(0.05)

    await add(broker, store)
    await add(broker, store, "same function", ["t/#"])
    await publish(broker, 1, topic=b"t/1")
    await publish(broker, 1)
    await idle(broker)
    assert await findings(broker, tmp_path) == ([("$inline/app", "handler_blocks")], {"handlers"})
    assert "in store() at line" in problems(broker)["handler_blocks"]
    assert "blocks the event loop" in caplog.text


@pytest.mark.usefixtures("short_times")
async def test_slow_handlers_are_not_blamed_for_other_code_that_blocks(broker, tmp_path):
    async def wait(_):
        await asyncio.sleep(0.15)

    await add(broker, wait)
    await add(broker, block, "plain def")
    await publish(broker, 1)
    block()
    await idle(broker)
    assert await findings(broker, tmp_path) == ([], set())


@pytest.mark.usefixtures("short_times")
async def test_the_disk_is_blamed_only_for_time_in_which_the_event_loop_runs(broker, caplog):
    await add(broker, Readings().store)
    await broker.settled()
    caplog.clear()
    commit = broker.store.hang_submit()
    broker.core.router.publish(b"s/1", b"1", 1)
    await commit.reached.wait()
    block()
    await asyncio.sleep(0.001)
    assert "does the disk hang" not in caplog.text
    await until(lambda: "does the disk hang" in caplog.text)
    commit.release()
    await idle(broker)
    assert problems(broker) == {}


async def test_idle_looks_at_a_dead_letter_that_follows_its_look(broker, monkeypatch):
    handlers, may_reject = broker.core.handlers, asyncio.Event()

    async def reject(message):
        if message.payload == b"19":  # the last dead letter of a burst
            await may_reject.wait()
        message.reject("bad")

    await add(broker, reject)
    await publish(broker, *range(20))
    (runner,) = handlers.runners.values()
    await until(lambda: runner.monitor.status().dead_letters == 19)

    async def look_too_early(look=handlers.look):
        await look()
        may_reject.set()
        await until(lambda: runner.is_idle)

    monkeypatch.setattr(handlers, "look", look_too_early)
    await idle(broker)
    assert "handler_rejects" in problems(broker)
