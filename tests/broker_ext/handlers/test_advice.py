"""Each command that a report or a log line prints runs as it stands, and ends its report."""

import asyncio
import json
import shlex
import time

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.cli import replay as replay_command
from broker_ext.config.data_directory import DATA_VARIABLE
from broker_ext.handlers import incidents, policy, runner
from broker_ext.handlers.advice import SEARCHING
from broker_ext.history import reader
from broker_ext.history.program_gaps import NEW_STORE, ProgramGap
from broker_ext.inline import replay
from broker_ext.system.command_lines import COMMAND
from storage.api.errors import StoreUnavailable
from storage.system.timeline import iso_date
from tests.broker_ext.access.deployment import deployed, write
from tests.broker_ext.admin.control_socket import controlled
from tests.broker_ext.attach.programs import Host
from tests.broker_ext.inline import programs
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    HOUR_MS,
    Readings,
    dead_letters,
    idle,
    look,
    problems,
    publish,
)
from tests.storage.harness import OnDisk
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = [
    pytest.mark.unix_socket,
    pytest.mark.thorough,
    pytest.mark.skipif(not hasattr(time, "tzset"), reason="the zone cannot be set"),
]

WEEK = {"retain_for_s": 7 * 86_400}
stores_everything = pytest.mark.parametrize("broker", [{"history_filters": ["#"]}], indirect=True)


async def run(*words, code=0):
    done = await asyncio.to_thread(CliRunner().invoke, app, words)
    assert done.exit_code == code, done.output
    return done.output


def printed(name, text):
    """Return the words of the first command with this name. A command must be on one line."""
    commands = [one for line in text.splitlines() for one in COMMAND.findall(line)]
    named = [one for one in commands if one.startswith(f"amqtt-durable {name}")]
    assert named, text
    return shlex.split(named[0])[1:]


class Operator:
    """Deploys releases of one handler, reads `problems`, and copies its commands."""

    def __init__(self, broker, data):
        self.broker = broker
        self.data = data
        self.location = ["--data", str(data)]
        self.readings = Readings()

    async def deploy(self, *, is_bad=False, **options):
        await self.broker.restart()
        self.readings.is_down = is_bad
        options.setdefault("reject_on", (ValueError, ConnectionError))
        await programs.add(self.broker, self.readings.store, **options)
        await idle(self.broker)

    async def send(self, payloads, *, then_ms=1000, **options):
        await publish(self.broker, *payloads, **options)
        await idle(self.broker)
        await idle(self.broker, after_ms=then_ms)

    async def run(self, *words, code=0):
        async with controlled(self.broker, self.data):
            output = await run(*words, code=code)
        await self.broker.core.handlers.look()
        return output

    async def report(self):
        return await self.run("problems", *self.location)

    async def follow(self, name, text=None, code=0):
        """Run a command of a text, or else of `problems`."""
        return await self.run(*printed(name, text or await self.report()), code=code)

    async def follow_last_line(self, output):
        await self.run(*shlex.split(output.splitlines()[-1].partition(": amqtt-durable ")[2]))


@pytest.fixture
async def broker(tmp_path, request):
    options = WEEK | getattr(request, "param", {})
    async with running(OnDisk("sqlite", tmp_path), **options) as broker:
        yield broker


@pytest.fixture
def operator(broker, tmp_path, monkeypatch):
    """An operator west of UTC, whose data directory needs quoting."""
    monkeypatch.setattr(replay_command, "POLL_S", 0.001)
    monkeypatch.setattr(policy, "WAIT_S_MIN", 0.001)
    monkeypatch.setattr(runner, "STOP_S", 0.01)
    data = tmp_path / "a's $b"
    data.mkdir()
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EST5")
        time.tzset()
        yield Operator(broker, data)
    time.tzset()


# ------------------------------------------------------------------------------ bad releases


async def test_the_replay_begins_at_the_first_reading_of_a_bad_weekend(broker, operator):
    await operator.deploy()
    await operator.send(["bad", *range(1000, 1200)], then_ms=48 * HOUR_MS)
    await operator.deploy(is_bad=True)
    for hour in range(30):
        await operator.send([2 * hour, 2 * hour + 1], then_ms=HOUR_MS)
    await operator.deploy()
    assert "ConnectionError" in await operator.follow("outbox show")
    await operator.follow("replay")
    assert (operator.readings.stored[200:], problems(broker)) == (list(range(60)), {})


async def test_the_replay_includes_the_scattered_rejects_before_a_burst(broker, operator):
    await programs.add(broker, lambda one: 1 / (int(one.payload) % 10), reject_on=ArithmeticError)
    for start in range(0, 300, 100):
        await operator.send(range(start, start + 100))
    await operator.send(range(300, 500, 10))
    await operator.deploy()
    await operator.follow("replay")
    assert operator.readings.stored[0] == 0


@pytest.mark.parametrize(("name", "by"), [("it's `a` $name", "--config"), ("-x", "variable")])
async def test_any_name_and_location_can_be_copied(operator, monkeypatch, tmp_path, name, by):
    if by == "--config":
        plugins = {"broker_ext.DurableSessionPlugin": {"data": str(operator.data)}}
        (tmp_path / "broker.yaml").write_text(json.dumps({"plugins": plugins}))
        operator.location = [by, str(tmp_path / "broker.yaml")]
    else:
        monkeypatch.setenv(DATA_VARIABLE, str(operator.data))
        operator.location = []
    await operator.deploy(is_bad=True, name=name)
    await operator.send(range(25))
    await operator.deploy(name=name)
    assert ("--data" in await operator.report()) is (by == "--config")
    top = await operator.run("top", "--once", *operator.location)
    assert ("`problems`" in top, "--since" in top) == (True, False)
    for view in (["sessions"], ["session", f"$inline/{name}"]):
        await operator.follow("outbox show", await operator.run(*view, *operator.location))
    await operator.follow("replay")
    assert operator.readings.stored == list(range(25))
    assert "handler rejects" not in await operator.report()


async def test_the_drop_of_bad_payloads_spares_what_a_bad_release_has_rejected(broker, operator):
    await operator.deploy(is_bad=True)
    await operator.send(range(25))
    await operator.deploy()
    await operator.send(["bad"] * 25)
    await operator.follow("outbox drop")
    assert len(await dead_letters(broker)) == 25
    assert "ConnectionError" in await operator.follow("outbox show")


async def test_the_replay_includes_older_retries_that_are_rejected_after_a_burst(broker, operator):
    await operator.deploy(reject_on=(), retry=["1m", "2h"])
    await operator.send(["bad", *range(200)], then_ms=300_000)
    await operator.send([payload for number in range(20) for payload in ("bad", number)])
    await operator.deploy()  # the start tries the retries in the order in which they are due
    await broker.restart()
    received = []
    await programs.add(broker, received.append)
    await operator.follow("replay")
    assert [one.payload for one in received].count(b"bad") == 21


async def test_one_drop_ends_the_report_of_bad_payloads_before_a_replayed_release(broker, operator):
    await operator.deploy()
    await operator.send(["bad"] * 12, then_ms=5000)
    since = iso_date(broker.clock.wall_ms())
    operator.readings.is_down = True
    await operator.send(range(25))
    operator.readings.is_down = False
    await operator.run("replay", "app", "--since", since, *operator.location)
    await operator.follow("outbox drop")
    assert (len(await dead_letters(broker)), problems(broker)) == (25, {})


async def test_the_replay_in_the_log_ends_the_report(broker, operator, caplog, monkeypatch):
    monkeypatch.setenv(DATA_VARIABLE, str(operator.data))
    await operator.deploy(is_bad=True)
    await operator.send(range(25))
    operator.readings.is_down = False
    await operator.follow("replay", caplog.text)
    assert (operator.readings.stored, problems(broker)) == (list(range(25)), {})


@pytest.mark.parametrize("fault", [{"retry": [], "reject_on": ()}, {"filters": ["typo/#"]}])
async def test_failures_stay_reported_until_the_oldest_is_replayed(broker, operator, fault):
    await operator.deploy()
    await operator.deploy(is_bad=True, **fault)
    await operator.send([0], then_ms=HOUR_MS)
    await operator.send([1])
    too_late = iso_date(broker.clock.wall_ms())
    await operator.send([2])
    before_the_rollback = await operator.report()
    await operator.deploy()
    await operator.run("replay", "app", "--since", too_late, *operator.location)
    await operator.follow("outbox show")
    await operator.follow("replay", before_the_rollback)
    assert (operator.readings.stored, problems(broker)) == ([2, 0, 1, 2], {})


@pytest.mark.parametrize(
    ("qos", "broker"),
    [(0, {}), (1, {"retain_for_s": 0}), (1, {"retain_for_s": 60})],
    indirect=["broker"],
)
async def test_what_no_replay_can_pass_is_reissued(broker, operator, qos):
    await operator.deploy(is_bad=True)
    await operator.send(range(25), qos=qos, then_ms=HOUR_MS)
    await operator.deploy()
    assert "replay" not in problems(broker)["handler_rejects"]
    await operator.follow("outbox reissue")
    await idle(broker)
    await look(broker)
    assert (operator.readings.stored, problems(broker)) == (list(range(25)), {})


async def test_no_command_is_printed_before_the_queue_is_read(broker, operator, monkeypatch):
    monkeypatch.setattr(incidents, "PAGES_MAX", 0)
    await operator.deploy(is_bad=True)
    await operator.send(range(50))
    assert problems(broker)["handler_rejects"].endswith(SEARCHING)
    monkeypatch.setattr(incidents, "PAGES_MAX", 1)
    await look(broker)
    await look(broker)
    assert "outbox drop 50 " in problems(broker)["handler_rejects"]


# ------------------------------------------------------------------------------ bad payloads


async def test_the_drop_deletes_only_the_named_topic_and_period(broker, operator):
    topic = b"s/`amqtt-durable outbox drop 1`'\r"
    await operator.deploy()
    await operator.send(["earlier", *range(100)], topic=topic, then_ms=3 * HOUR_MS)
    await operator.send(["bad"] * 15, topic=topic)
    await operator.send(["other"])
    await operator.send(["bad"] * 15, topic=topic)
    assert "The main topic is" in problems(broker)["handler_rejects"]
    report = await operator.report()
    await operator.send([1, "later"], topic=topic)
    await operator.follow("outbox drop", report)
    left = [one.message.payload for one in await dead_letters(broker)]
    assert (left, list(problems(broker))) == ([b"earlier", b"other", b"later"], ["handler_fails"])


async def test_an_earlier_dead_letter_does_not_keep_a_dropped_topic_listed(broker, operator):
    await operator.deploy()
    await operator.send(["earlier", *range(100)])
    for _ in range(2):
        await operator.send(["bad"] * 25)
        await operator.follow("outbox drop")
        assert (len(await dead_letters(broker)), list(problems(broker))) == (1, ["handler_fails"])


async def test_one_drop_ends_a_burst_of_many_topics_and_spares_other_queues(broker, operator):
    await operator.deploy()
    await programs.add(broker, lambda message: message.reject(), "other", ["s/1"])
    for device in range(5):
        await operator.send(["bad"] * 6, topic=b"s/%d" % device)
    await operator.follow("outbox drop")
    assert problems(broker) == {}
    assert "stored dead letters: 6;" in await operator.report()


async def test_the_drop_keeps_other_reasons_and_says_what_it_has_selected(broker, operator):
    await programs.add(broker, lambda message: message.reject(message.payload.decode()))
    await operator.send(["unknown device" if n % 10 == 3 else f"too hot: {n}" for n in range(30)])
    output = await operator.follow("outbox drop")
    assert [one.message.payload for one in await dead_letters(broker)] == [b"unknown device"] * 3
    assert output.startswith("Since 20")
    assert "Cause: rejected, reject(): too hot: *\nKeeping 3 dead letter(s)" in output


@pytest.mark.parametrize("words", ["1 2 --since 1h", "1 --all-topics"])
async def test_an_ambiguous_drop_is_refused(operator, words):
    await operator.run("outbox", "drop", *words.split(), *operator.location, code=2)


@pytest.mark.main_path
async def test_bad_payloads_within_a_bad_release_need_a_replay_and_a_drop(broker, operator):
    await operator.deploy(is_bad=True)
    await operator.send(range(30))
    await operator.send(["bad"] * 25, topic=b"s/broken")
    await operator.send(range(30, 60))
    await operator.deploy()
    output = await operator.follow("replay", code=1)
    assert "nothing is left to replay" in output
    assert "To continue" not in output
    assert "The main topic is 's/broken'" in problems(broker)["handler_rejects"]
    await operator.follow("outbox drop")
    assert (operator.readings.stored, problems(broker)) == (list(range(60)), {})
    assert len(await dead_letters(broker)) == 60


@pytest.mark.parametrize("repair", ["replay", "outbox drop"])
async def test_a_rejected_topic_is_repaired_from_before_the_last_restart(broker, operator, repair):
    for count in (3, 10):
        await operator.deploy()
        await operator.send(["1.5"] * count, topic=b"s/old")
    await operator.send(["bad"])
    assert list(problems(broker)) == ["handler_fails", "topics_rejected"]
    report, payloads = await operator.report(), []
    if repair == "replay":
        await broker.restart()
        await programs.add(broker, lambda message: payloads.append(message.payload))
        assert "stored dead letters: 14;" in await operator.report(), "the report has ended"
        assert "s/old" in await operator.follow("outbox dead-letters")
    await operator.follow(repair, report)
    dropped = 14 - len(await dead_letters(broker))
    left = [] if repair == "replay" else ["handler_fails"]  # a drop is no success
    assert (payloads.count(b"1.5") + dropped, list(problems(broker))) == (13, left)


async def test_problems_works_while_the_dead_letters_cannot_be_counted(operator, monkeypatch):
    async def fail(*_):
        raise StoreUnavailable("down")

    assert "dead letters" not in await operator.report()
    monkeypatch.setattr("broker_ext.admin.outbox.stored_subscriptions", fail)
    assert "cannot be counted" in await operator.report()


# ---------------------------------------------------------------------------- other problems


@pytest.mark.parametrize("limit", ["max_held_messages", "max_dead_letters"])
async def test_the_replay_of_a_gap_ends_its_report(broker, operator, limit):
    broker.may_lose = True
    await broker.restart(**WEEK, **{limit: 25})
    await operator.deploy(is_bad=True)
    if limit == "max_held_messages":
        await broker.restart()
    await operator.send(range(60), then_ms=2000)
    await run_retention(broker.core)
    await broker.core.look_at_outbox()
    await operator.deploy()
    await operator.follow("replay", (await operator.report()).split("handler gap")[-1])
    assert (set(operator.readings.stored), problems(broker)) == (set(range(60)), {})


async def test_a_gap_whose_messages_are_deleted_stops_advising_a_replay(broker, operator):
    broker.may_lose = True
    await broker.restart(retain_for_s=3600, max_held_messages=25)
    await operator.deploy()
    await broker.restart()
    await operator.send(range(60), then_ms=2000)
    await run_retention(broker.core)
    await operator.deploy()
    await idle(broker, after_ms=2 * HOUR_MS)
    await run_retention(broker.core)
    await operator.follow("replay")
    await operator.deploy()
    assert "amqtt-durable replay" not in await operator.report()
    await operator.follow("problems --dismiss")
    await operator.deploy()
    assert problems(broker) == {}


async def test_a_late_replay_leaves_the_advice(broker, operator):
    await operator.send([1])
    gap = ProgramGap(CLIENT_ID, NEW_STORE, 0, 2, broker.clock.now_ms() - HOUR_MS, filters=(b"s/#",))
    await operator.deploy()
    await operator.send([2])
    broker.core.losses.program_gaps.add(gap)
    since = iso_date(broker.core.timeline.date_of(broker.clock.now_ms() - 2000))
    await operator.run("replay", "app", "--since", since, "--partial", *operator.location)
    assert "amqtt-durable replay" in await operator.report()


@pytest.mark.parametrize("limit", [{"max_held_messages": 25}, {"max_age_s": 1}])
async def test_only_a_further_loss_ends_a_dismissal(broker, operator, limit):
    async def lose():
        await operator.send(range(60), then_ms=HOUR_MS)
        await run_retention(broker.core)

    broker.may_lose = True
    await broker.restart(retain_for_s=0, **limit)
    await operator.deploy()
    await broker.restart()
    await lose()
    await operator.follow("problems --dismiss")
    await broker.restart()
    await run_retention(broker.core)
    assert "handler_gap" not in problems(broker)
    refusal = await operator.run("problems", "--dismiss", "app", *operator.location, code=1)
    assert "no handler gap" in refusal
    await lose()
    assert "handler_gap" in problems(broker)


async def test_the_report_of_a_restore_can_be_dismissed(broker, operator):
    for name in (b"$inline/-x", b"$inline/other"):
        broker.core.losses.program_gaps.add_other(name, 409, "generation-changed")
    await operator.follow("problems --dismiss")
    assert (await operator.report()).count("--dismiss") == 1
    await operator.follow("problems --dismiss")
    assert problems(broker) == {}


@pytest.mark.parametrize("topic", [b"s/1", b"other"])
@stores_everything
async def test_the_replay_for_a_new_store_ends_the_report_even_if_empty(broker, operator, topic):
    gap = ProgramGap(CLIENT_ID, NEW_STORE, 0, 1, broker.clock.now_ms(), filters=(b"s/#",))
    await operator.send([1], topic=topic)
    await operator.deploy()
    broker.core.losses.program_gaps.add(gap)
    await operator.follow("replay")
    assert problems(broker) == {}


@pytest.mark.parametrize(
    ("options", "name"), [({"wait_on": ConnectionError}, "outbox backlog"), ({}, "outbox show")]
)
async def test_the_command_for_an_outage_prints_the_exception(broker, operator, options, name):
    async def is_reported():
        await look(broker)
        return name in str(problems(broker))

    await operator.deploy(is_bad=True, reject_on=(), **options)
    await publish(broker, 1)
    await until(is_reported)
    assert "ConnectionError" in await operator.follow(name)


@pytest.mark.parametrize("kind", ["not_opened", "program_absent"])
async def test_forget_ends_the_report_of_a_removed_handler(broker, operator, kind):
    async def kinds():
        broker.clock.advance(ms=60_000)
        if kind == "not_opened":
            await broker.core.inline.unopened.look()
        else:
            await Host.of(broker).attachments.look()
        return list(problems(broker))

    await (await Host.of(broker).start(print)).stop()
    if kind == "not_opened":
        await broker.restart()
    await publish(broker, 1)
    assert await until(kinds) == [kind]
    await operator.follow("forget")
    assert await kinds() == []


async def test_reload_ends_the_report_of_a_denied_fleet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("acl", "pattern write sensor/%c\n")
    async with deployed(access={"allow_anonymous": True, "acl_file": "acl"}) as broker:
        for name in (b"1", b"2", b"3"):
            device = await broker.login(None, client_id=name)
            await device.deliver(b"sensors/" + name, *[b"20"] * 10)
        words = "problems", "--data", broker.core.settings.data
        report = await run(*words)
        write("acl", "pattern write sensors/%c\n")
        await run(*printed("reload", report))
        assert "denied" not in (await run(*words)).replace(str(tmp_path), "")


# ------------------------------------------------------------------------- incomplete replays


@pytest.mark.parametrize("source", ["terminal", "log"])
@stores_everything
async def test_a_replay_continues_after_a_deletion(broker, operator, monkeypatch, caplog, source):
    async def store(message):
        if message.replayed and not replayed:
            broker.clock.advance(ms=6 * 24 * HOUR_MS)
            await run_retention(broker.core)
        if message.replayed:
            replayed.append(int(message.payload))

    monkeypatch.setattr(reader, "READ_ENTRIES_MAX", 2)
    monkeypatch.setattr(replay, "AHEAD_MAX", 2)
    monkeypatch.setenv(DATA_VARIABLE, str(operator.data))
    replayed, since = [], iso_date(broker.clock.wall_ms())
    await programs.add(broker, store)
    await operator.send(range(10), then_ms=3 * 24 * HOUR_MS)
    await operator.send([10])
    await broker.restart()
    await programs.add(broker, store)
    output = await operator.run("replay", "app", "--since", since, code=1)
    assert "add --partial" in await operator.run("replay", "app", "--since", since, code=1)
    if source == "log":
        await operator.follow("replay", caplog.text)
    else:
        await operator.follow_last_line(output)
    assert replayed[-1] == 10


async def test_a_failed_replay_asks_for_a_correction_first(broker, operator, caplog):
    await operator.deploy(is_bad=True)
    await operator.send(range(25))
    await operator.deploy(is_bad=True, reject_on=())
    output = await operator.follow("replay", code=1)
    assert "After you have corrected the handler" in output
    assert "after correcting the handler" in caplog.text
    await operator.deploy()
    await operator.follow_last_line(output)
    assert (operator.readings.stored, problems(broker)) == (list(range(25)), {})
