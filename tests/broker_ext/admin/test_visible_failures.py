"""No row turns green without a reason, in the API, the commands and the dashboard."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from broker_ext.admin import outbox
from broker_ext.admin.operations import Operations
from broker_ext.config.silence import silence_rules
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.wire import Puback, Publish
from broker_ext.wire.reasons import Reason
from storage.api import Entry
from storage.api.outbox import Enqueue, Failure
from storage.commit.queues import Worker
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.handler_steps import Application
from tests.broker_ext.bridges.conftest import remote
from tests.broker_ext.bridges.steps import bridge, bridged, patterns
from tests.broker_ext.sinks import steps
from tests.broker_ext.sinks.receiver import Answer
from tests.broker_ext.sinks.webhooks import hook, with_endpoint
from tests.support.mqtt import running
from tests.support.waiting import until

__all__ = ["remote"]
pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket]

ALL_CLEAR = "No backlog is at risk"
LETTERS, SINKS, HANDLERS = (f"section:has(#{name})" for name in ("letters", "sinks", "handlers"))


async def printed(broker, folder, line):
    async with controlled(broker, folder):
        return " ".join((await command(folder, *line.split())).output.split())


async def add_letters(broker, topics, said=b""):
    committer, now_ms = broker.core.committer, broker.clock.now_ms()
    entries = (Entry(0, topic.encode(), b"1", 1) for topic in topics)
    ops = (Enqueue(b"erp", one, now_ms, failure=Failure.REJECTED, said=said) for one in entries)
    await asyncio.gather(*map(committer.apply, ops))


async def answer(end, count, reason):
    for _ in range(count):
        end.send(Puback((await end.next(Publish)).packet_id, reason))


async def test_a_handler_fails_through_a_restart_until_five_successes(broker, tmp_path, chromium):
    app = await Application(broker).start()
    await steps.publish(broker, b"1", *[b"raises"] * 3, topic=b"s/1")
    await app.idle()
    await app.idle(after_ms=6000)
    await broker.restart()
    app = await Application(broker).start()
    await app.idle()
    await broker.core.handlers.look()
    failed = "3 of its last 3 messages failed (ValueError)"
    assert failed in await printed(broker, tmp_path, "history")
    async with visited(broker, tmp_path, chromium, "/#handlers") as (page, _):
        await page.shows(f"failing: {failed}", f"{HANDLERS} td.warning")
        await page.shows(f"app is failing: {failed}.", ".verdict")
        await steps.publish(broker, *[b"1"] * 5, topic=b"s/1")
        await page.shows("working", f"{HANDLERS} td.here")
        await page.lacks("is failing", ".need")


async def test_a_webhook_fails_through_a_restart_until_five_successes(tmp_path, chromium):
    async with with_endpoint(Answer(), *[Answer(422)] * 3, workers=1) as (broker, _):
        await steps.publish(broker, b"good", *[b"bad"] * 3)
        await until(lambda: steps.sink(broker).metrics.dead == 3)
        await broker.restart()
        failed = "3 of its last 3 messages failed (HTTP 422)"
        assert failed in await printed(broker, tmp_path, "health")
        history = await printed(broker, tmp_path, "history")
        assert failed in history
        assert ALL_CLEAR.lower() not in history
        async with visited(broker, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows(failed, f"{SINKS} td.loss")
            await page.shows(f"alerts is failing: {failed}.", ".verdict.loss")
            await steps.publish(broker, *[b"good"] * 5)
            await until(lambda: steps.sink(broker).metrics.done == 5)
            await steps.run_for(broker, 1)
            await page.shows("ok", f"{SINKS} td.here")


async def test_a_bridge_fails_through_a_restart_until_five_successes(remote, tmp_path, chromium):
    async with running(bridges=bridged(remote.port, *patterns("out/#"))) as edge:
        end = await remote.accept()
        await steps.publish(edge, b"good", *[b"bad"] * 3, topic=b"out/a")
        await answer(end, 1, 0)
        await answer(end, 3, Reason.NOT_AUTHORIZED)
        await until(lambda: bridge(edge).metrics.dead == 3)
        await edge.restart()
        end = await remote.accept(present=True)
        async with visited(edge, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("up is failing: 3 of its last 3 messages failed", ".verdict.loss")
            await page.act("Send again")
            await page.shows("again: waiting.", ".notices")
            await edge.core.reissued.look()
            await page.shows("again: handed to the receiver, which can still refuse.", ".notices")
            await steps.publish(edge, *[b"good"] * 5, topic=b"out/a")
            await answer(end, 6, 0)
            await page.shows("ok", f"{SINKS} td.here")


async def test_a_bridge_links_its_dead_letters_until_they_are_deleted(remote, tmp_path, chromium):
    async with running(bridges=bridged(remote.port, *patterns("out/#"))) as edge:
        end = await remote.accept()
        await steps.publish(edge, *[b"bad"] * 12, topic=b"out/a")
        await answer(end, 12, Reason.NOT_AUTHORIZED)
        async with visited(edge, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("12", f"{SINKS} a[href='#letters']")
            await page.shows("12 of its last 12 messages failed", f"{SINKS} td.loss")
            await edge.core.bridges.look()
            await edge.core.bridges.look()
            assert bridge(edge).trouble
            await outbox.outbox_drop_many(edge.core, message_ids=tuple(range(1, 13)), actor="ann")
            await edge.core.bridges.look()
            await page.shows("ok", f"{SINKS} td.here")
            await page.shows(ALL_CLEAR, ".verdict")


async def test_a_webhook_stops_failing_when_its_dead_letters_are_deleted():
    async with with_endpoint(*[Answer(422)] * 12) as (broker, _):
        await steps.publish(broker, *[b"bad"] * 12)
        await until(lambda: steps.sink(broker).metrics.dead == 12)
        await steps.run_for(broker, 3)
        assert steps.sink(broker).trouble
        await outbox.outbox_drop_many(broker.core, message_ids=tuple(range(1, 13)), actor="ann")
        await steps.run_for(broker, 1)
        (row,) = await outbox.outbox_backlog(broker.core)
        assert (row["trouble"], row["is_giving_up"]) == ("", False)


async def test_a_bridge_with_parked_messages_is_not_green(remote, tmp_path, chromium):
    async with running(bridges=bridged(1, *patterns("out/#"))) as edge:
        await steps.publish(edge, b"1", b"2", topic=b"out/a")
        await edge.restart(bridges=bridged(remote.port, *patterns("other/#")))
        await remote.accept()
        await edge.core.parked.look()
        async with visited(edge, tmp_path, chromium, "/#sinks") as (page, _):
            await page.shows("2 parked", f"{SINKS} td.warning")
            await page.shows("nothing delivers 2 queued messages", ".verdict")


async def test_mostly_silent_sources_get_no_all_clear(tmp_path, chromium):
    async with running(silence=silence_rules({"s/+": "1m"})) as broker:
        device = await broker.connect(clean=True)
        for topic in (b"s/1", b"s/2"):
            await device.deliver(topic, b"1")
        broker.clock.advance(ms=60_000)
        broker.core.silence.start()  # or the step of the clock would be an outage
        broker.core.silence.count(60_000)
        await broker.core.silence.look()
        await device.deliver(b"s/3", b"1")
        assert "most sources are silent: 2 of 3" in await printed(broker, tmp_path, "history")
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("Most sources are silent: 2 of 3.", ".verdict")
            assert ALL_CLEAR not in await page.text(".need")
            await page.shows("Check what they share", ".advice")
            await device.deliver(b"s/4", b"1")
            await page.shows("Half of the sources are silent: 2 of 4.", ".verdict")
            assert ALL_CLEAR not in await page.text(".need")
            await page.click("Half of the sources are silent")
            await page.comes_true("document.activeElement.id === 'silent'")
            await device.deliver(b"s/5", b"1")
            await page.shows(ALL_CLEAR, ".verdict")


async def test_a_clean_session_that_loses_messages_gets_no_all_clear(tmp_path, chromium):
    async with running(max_queued_messages=2, max_inflight=1) as broker:
        await broker.subscriber(b"phone", b"news", clean=True)
        await (await broker.connect(clean=True)).deliver(b"news", *[b"1"] * 10)
        assert ALL_CLEAR.lower() not in await printed(broker, tmp_path, "history")
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("phone loses messages to a full queue", ".verdict")
            assert ALL_CLEAR not in await page.text(".need")


async def test_a_group_is_not_warned_of_the_limit_of_sessions(tmp_path, chromium):
    async with running(max_held_messages=100) as broker:
        await broker.offline_session(b"worker", b"$share/pool/jobs")
        await steps.publish(broker, *[b"1"] * 150, topic=b"jobs")
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("largest backlog: $share/pool/jobs", ".need")
            await page.shows(ALL_CLEAR, ".verdict")


async def test_a_resend_tells_what_became_of_the_letters(broker, tmp_path, chromium):
    await add_letters(broker, ["order"] * 17)
    worker = Worker(broker.core.committer, b"erp")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.act("Send all again")
        await page.act("Send all again", QUESTION)
        await page.shows("Queued 17 of 17 again: 17 waiting.")
        first, *others = (await worker.claim(limit=100)).messages
        await worker.done(first)
        await asyncio.gather(*(worker.failed(one, Failure.REJECTED) for one in others))
        await page.shows("Queued 17 of 17 again: 1 delivered, 16 failed again.")


async def test_an_interrupted_resend_says_so(broker, tmp_path, chromium, monkeypatch):
    real, requests = Operations.answer, []

    async def hang_in_second(self, name, *arguments):
        requests.append(name)
        if name == "outbox_reissue_many" and requests.count(name) > 1:
            await asyncio.Event().wait()
        return await real(self, name, *arguments)

    monkeypatch.setattr(Operations, "answer", hang_in_second)
    await add_letters(broker, ["order"] * 130)
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, operator):
        await page.act("Send all again")
        await page.act("Send all again", QUESTION)
        await until(lambda: requests.count("outbox_reissue_many") == 2)
        await operator.listener.stop()
        await page.shows("Queued 100 of 130 again: 100 waiting. Interrupted at ")
        await page.shows("Another 30 may have been queued.")


async def test_the_newest_letters_come_first_and_can_be_searched(broker, tmp_path, chromium):
    await add_letters(broker, ["Valve/7"], b"HTTP 422: secret")
    await add_letters(broker, [f"order/{number}" for number in range(outbox.SEARCHED_MAX + 1)])
    newest = f"order/{outbox.SEARCHED_MAX}"

    async def topics(options):
        text = await printed(broker, tmp_path, f"outbox dead-letters --json --limit 1 {options}")
        return [one["topic"] for one in json.loads(text)]

    assert newest in await printed(broker, tmp_path, "outbox dead-letters --limit 1")
    assert await topics("") == await topics("--newest-first --search http") == ["Valve/7"]
    assert await topics("--search secret") == ["Valve/7"]
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        assert (await page.rows(LETTERS))[0][0] == newest
        await page.fill("letters", "valve")
        await page.lists(["Valve/7"], LETTERS)
        await confirm(page, "Send matching again", "1 dead letter for erp matching valve again?")
        await page.shows("Queued 1 of 1 again")


async def test_the_page_names_withheld_messages_and_their_account(tmp_path, chromium):
    async with with_endpoint(Answer(401)) as (broker, receiver):
        await steps.publish(broker, b"order")
        await receiver.count(1)
        await broker.restart(sinks=hook(receiver, filters=("w",), headers={"X-Tenant": "other"}))
        await steps.publish(broker, b"sunny", topic=b"w")
        await until(lambda: steps.sink(broker).metrics.dead and steps.sink(broker).metrics.done)
        await broker.core.sinks.report_withheld()
        async with visited(broker, tmp_path, chromium) as (page, _):
            await page.shows("alerts withholds messages", ".verdict")
            await page.shows("outbox reissue --withheld alerts", "section:has(#problems)")
            await page.click("Delivery")
            await page.shows("1 withheld", f"{SINKS} td.warning")
            for button in ("Send again", "Send all again"):
                await page.act(button)
                await page.shows(f"account at http://127.0.0.1:{receiver.port}", QUESTION)
                await page.act("Cancel", QUESTION)


@asynccontextmanager
async def former_vendor():
    """The new account wants only `w`. It has 2 letters for the old one, and 2 withheld messages."""
    async with with_endpoint(Answer(422), Answer(422), Answer(401), workers=1) as (
        broker,
        receiver,
    ):
        await steps.publish(broker, b"rejected", b"rejected", b"withheld", b"withheld")
        await receiver.count(3)
        await until(lambda: steps.sink(broker).metrics.dead == 2)
        await broker.restart(sinks=hook(receiver, filters=("w",), headers={"X-Tenant": "other"}))
        await steps.publish(broker, b"sunny", topic=b"w")
        await until(
            lambda: steps.sink(broker).metrics.dead == 2 and steps.sink(broker).metrics.done
        )
        await broker.core.sinks.report_withheld()
        yield broker


async def confirm(page, button, question):
    await page.act(button)
    await page.shows(question, QUESTION)
    await page.act(button, QUESTION)


async def test_a_resend_skips_the_former_account_until_it_is_confirmed(tmp_path, chromium):
    async with (
        former_vendor() as broker,
        visited(broker, tmp_path, chromium, "/#letters") as (page, _),
    ):
        await confirm(page, "Send all again", "Send 4 dead letters for alerts again?")
        await page.shows("Queued 0 of 4 again. Skipped 4 for which the present account has had no")
        assert steps.sink(broker).metrics.done == 1
        await confirm(page, "Send the skipped ones too", "They go to the present account at http")
        await page.shows("Queued 4 of 4 again: 4 delivered.")


@pytest.mark.parametrize(
    ("button", "result"),
    [("Send withheld", "Queued 2 of 2 again: 2 delivered."), ("Delete withheld", "Deleted 2 of 2")],
)
async def test_withheld_messages_have_buttons_of_their_own(button, result, tmp_path, chromium):
    async with (
        former_vendor() as broker,
        visited(broker, tmp_path, chromium, "/#letters") as (page, _),
    ):
        await confirm(page, button, "2 withheld messages for alerts?")
        await page.shows(result)
        left = (await outbox.outbox_dead_letters(broker.core, queue="alerts"))["dead_letters"]
        assert [one["said"] for one in left] == ["HTTP 422"] * 2


@pytest.mark.parametrize("button", ["Delete the former account's", "Delete all"])
async def test_a_former_vendors_letters_are_marked_and_deleted_without_the_withheld(
    button, tmp_path, chromium
):
    async with (
        former_vendor() as broker,
        visited(broker, tmp_path, chromium, "/#letters") as (page, _),
    ):
        marks = [(row[1][:8], "former account" in row[1]) for row in await page.rows(LETTERS)]
        assert sorted(marks) == [("HTTP 422", True)] * 2 + [("withheld", False)] * 2
        await confirm(page, button, "Delete 2 dead letters for alerts?")
        await page.shows("Deleted 2 of 2")
        await page.lacks("former account", LETTERS)
        left = (await outbox.outbox_dead_letters(broker.core, queue="alerts"))["dead_letters"]
        assert [one["is_withheld"] for one in left] == [True] * 2


async def test_a_search_counts_its_matches_and_offers_nothing_for_none(broker, tmp_path, chromium):
    await add_letters(broker, ["order", *["valve"] * 130])
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.fill("letters", "valve")
        await page.shows("130 matches of 131", f"{LETTERS} h3")
        await page.fill("letters", "nothing")
        await page.shows("0 matches of 131", f"{LETTERS} h3")
        await page.shows("No dead letter matches nothing.")
        for button in "Send matching again", "Delete matching":
            assert (await page.control(button)).get_attribute("aria-disabled") == "true"


async def test_only_the_confirmed_matching_letters_are_deleted(broker, tmp_path, chromium):
    await add_letters(broker, ["order", *["valve"] * 501])
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
        await page.fill("letters", "valve")
        await page.act("Delete matching")
        await page.shows("Delete 501 dead letters for erp matching valve?", QUESTION)
        await add_letters(broker, ["valve/later"])
        await page.act("Delete matching", QUESTION)
        await page.shows("Deleted 501 of 501 dead letters for erp.", ".notices")
        await page.lists(["valve/later"], LETTERS)
        await page.fill("letters", " ")
        await confirm(page, "Delete all", "Delete 2 dead letters for erp?")
        await page.shows("There are none.", LETTERS)


@pytest.mark.parametrize(
    ("status", "result"), [(200, "again: delivered."), (400, "again: failed again (HTTP 400).")]
)
async def test_a_single_resend_tells_its_result(status, result, tmp_path, chromium):
    async with with_endpoint(Answer(422), Answer(status)) as (broker, _):
        await steps.publish(broker, b"order")
        async with visited(broker, tmp_path, chromium, "/#letters") as (page, _):
            await page.act("Send again")
            await page.shows(result, ".notices")


@pytest.mark.parametrize(
    ("kind", "headline"),
    [
        (ProblemKind.DELAYED_EXPIRED, "Delayed messages have expired"),
        (ProblemKind.COMMANDS_RESTORED, "A restore has given up unsent commands."),
    ],
)
async def test_a_past_loss_stands_below_present_trouble(kind, headline, broker, tmp_path, chromium):
    broker.core.events.problems.note(kind, b"", "text", broker.clock.now_ms(), is_new=True)
    for _ in range(8):
        await broker.connect(b"kiosk")
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("kiosk keeps being taken over.", ".verdict")
        await page.shows(headline, ".also.loss")
