"""A double click on the dashboard destroys nothing, in a real Chromium."""

import asyncio

import pytest
from selenium.webdriver.common.keys import Keys

from tests.broker_ext.admin.dashboard import QUESTION, visited
from tests.broker_ext.admin.steps import dead_letter

pytestmark = pytest.mark.campaign


async def test_each_destructive_button_asks_first(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd")
    publisher = await broker.connect(b"sensor", clean=True)
    publisher.publish(b"door", b"open", qos=0, retain=True)
    await publisher.deliver(b"cmd", b"1", b"2", b"3")
    await dead_letter(broker, b"order/7")

    async def state():
        return (
            len(broker.core.retained),
            len(await broker.store.outbox.dead_letters(b"erp", (0, 0), 10)),
            (tmp_path / "passwd").read_text(),
            len((await operator.call("sessions", search="pump"))[1]["result"]["sessions"]),
            b"sensor" in broker.core.registry.owners,
        )

    async with visited(broker, tmp_path, chromium) as (page, operator):
        for place, button, title, loss in (
            ("#retained", "Delete", "retained message of door?", "payload of 4 B will be lost"),
            ("#letters", "Delete", "dead letter order/7 for erp?", "message will be lost"),
            ("#users", "New password", "password of alice?", "old password will be lost"),
            ("#users", "Delete", "user alice?", "clients are disconnected"),
            ("#session/pump", "Delete", "session of pump?", "3 queued messages and 1 subscription"),
            ("#session/sensor", "Disconnect", "Disconnect sensor?", "clean session ends"),
        ):
            within = f"dialog[aria-label={place[9:]}]" if "/" in place else f"main:has({place})"
            before = await state()
            await page.go(place)
            await page.double_click(button, within)
            await page.shows(title, QUESTION)
            await page.shows(loss, QUESTION)
            await page.press(Keys.ENTER)  # Cancel is the default
            await page.lacks("Cancel")
            assert await state() == before
            await page.act(button, within)
            await page.act(button, QUESTION)
            await page.lacks("Cancel")
            await page.comes_true("!document.querySelector('[aria-disabled=true]')")
            if "/" in place:
                await page.lacks(button, within)
            assert await state() != before


async def test_the_second_tap_does_not_confirm_although_it_hits_the_button(
    broker, tmp_path, chromium
):
    taps = """
        const [button, done] = arguments;
        const stamp = performance.now();
        const tap = (target, after_ms) => {
            const event = new MouseEvent("click", { bubbles: true, cancelable: true, detail: 1 });
            Object.defineProperty(event, "timeStamp", { value: stamp + after_ms });
            target.dispatchEvent(event);
        };
        tap(button, 0);
        const second = setInterval(() => {
            const confirm = document.querySelector("dialog[open] button.loss");
            if (!confirm) return;
            clearInterval(second);
            tap(confirm, 200);
            done(confirm.closest("dialog").open);
        });
    """
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        button = await page.control("Delete")
        assert await asyncio.to_thread(chromium.execute_async_script, taps, button)
        await page.click("Cancel")
        await page.lists(["alice", "bob"], "main")


async def test_a_double_click_publishes_once_and_sends_one_dead_letter(broker, tmp_path, chromium):
    await broker.offline_session(b"pump", b"cmd")
    for topic in (b"first", b"second"):
        await dead_letter(broker, topic)
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.fill("topic", "cmd")
        await page.fill("payload", "open")
        await page.double_click("Publish")
        await page.shows("stored at offset 1")
        await page.act("Publish")
        await page.shows("stored at offset 2")
        await page.click("Delivery")
        await page.double_click("Send again")
        await page.lists(["first"], "section:has(#letters)")
    assert await broker.history() == [b"open", b"open"]
    assert len(await broker.store.outbox.audit(0, 10)) == 1


async def test_a_change_that_fails_says_so(broker, tmp_path, chromium):
    await dead_letter(broker, b"order")
    async with visited(broker, tmp_path, chromium, "/#letters") as (page, operator):
        await page.act("Delete")
        await operator.listener.stop()
        await page.act("Delete", QUESTION)
        await page.shows("it may have been carried out", "dialog[aria-label=Failure]")


async def group_with_backlog(broker):
    """Queue 9 messages for a group whose members, w1 and w2, are offline."""
    for name in (b"w1", b"w2"):
        await broker.offline_session(name, b"$share/g/jobs/#")
    await (await broker.connect(clean=True)).deliver(b"jobs/a", *[b"1"] * 9)


async def test_deleting_the_last_member_names_the_backlog_of_its_group(broker, tmp_path, chromium):
    await group_with_backlog(broker)
    async with visited(broker, tmp_path, chromium, "/#session/w1") as (page, _):
        await page.act("Delete")
        await page.shows("1 subscription", QUESTION)
        assert "$share" not in await page.text(QUESTION)
        await page.act("Delete", QUESTION)
        await page.comes_true("!document.querySelector('dialog')")
        await page.go("#session/w2")
        await page.act("Delete")
        await page.shows("of $share/g/jobs/#, so the group's 9 queued messages will be", QUESTION)


async def test_a_question_that_misses_a_group_is_asked_again(broker, tmp_path, chromium):
    await group_with_backlog(broker)
    async with visited(broker, tmp_path, chromium, "/#session/w1") as (page, _):
        await page.act("Delete")
        await page.shows("1 subscription", QUESTION)
        await broker.connect(b"w2", clean=True)
        await page.act("Delete", QUESTION)
        await page.shows("the group's 9 queued messages will be", QUESTION)


@pytest.mark.nightly
async def test_a_publish_asks_before_it_replaces_or_deletes_a_retained_message(
    broker, tmp_path, chromium
):
    async def publish_retained(payload):
        await page.fill("payload", payload)
        await page.script("document.querySelector('[name=retain]').click()")
        await page.act("Publish")

    async with visited(broker, tmp_path, chromium, "/#messages") as (page, _):
        await page.fill("topic", " door ")
        await publish_retained("open")
        await page.shows("The retained message was stored.")
        await page.comes_true("!document.querySelector('[name=retain]').checked")
        await publish_retained("shut")
        await page.shows("Replace the retained message of door?", QUESTION)
        await page.click("Cancel")
        await page.fill("payload", "")
        await page.act("Publish")
        await page.shows("Delete the retained message of door?", QUESTION)
        await page.click("Cancel")
        assert broker.core.retained.get(b"door").payload == b"open"
        await page.act("Publish")
        await page.act("Delete", QUESTION)
        await page.shows("The retained message was deleted.")
        assert broker.core.retained.get(b"door") is None
        await publish_retained("")
        await page.shows("The topic had no retained message to delete.")


async def test_a_generated_password_stays_until_it_is_dismissed(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#users") as (page, _):
        await page.type("name", "carol")
        await page.shows("password of carol")
        password = await page.text(".secret")
        await page.type("name", "dave")
        await page.shows("password of dave")
        await page.type("name", "alice")
        await page.shows("alice", ".outcome .loss")
        await page.click("Events")
        await page.lacks(password)
        await page.click("Users")
        await page.click("Dismiss")
        await page.lacks("password of dave")
        assert await page.text(".secret") == password


async def test_the_focus_stays_near_a_button_that_goes(broker, tmp_path, chromium):
    (await broker.connect(b"sensor", clean=True)).publish(b"door", b"open", qos=0, retain=True)
    await dead_letter(broker, b"order")
    async with visited(broker, tmp_path, chromium) as (page, _):
        for place, button, heading in (
            ("#retained", "Delete", "#retained"),
            ("#letters", "Send again", "#letters"),
            ("#session/sensor", "Disconnect", "dialog h2"),
        ):
            await page.go(place)
            await page.comes_true(f"document.querySelector('{heading}')")
            await page.act(button)
            if button != "Send again":
                await page.act(button, QUESTION)
            await page.comes_true(f"document.activeElement.matches('{heading}')")
