"""The dashboard and the admin token, in a real Chromium."""

import asyncio

import pytest

from tests.broker_ext.admin.dashboard import link_to, visited

pytestmark = pytest.mark.campaign

FORM = "Admin token required"


def urls_in_history(chromium):
    history = chromium.execute_cdp_cmd("Page.getNavigationHistory", {})
    return [entry["url"] for entry in history["entries"]]


async def test_the_link_opens_the_dashboard_and_leaves_no_token_in_the_url(
    broker, tmp_path, chromium
):
    await broker.offline_session(b"pump", b"a")
    async with visited(broker, tmp_path, chromium) as (page, operator):
        await page.shows("pump")
        await page.click("Lock")
        await page.shows(FORM)
        link = link_to(operator.listener.url, operator.token)
        await asyncio.to_thread(chromium.get, link)  # this loads no new page
        await page.shows("pump")
        assert chromium.current_url == operator.listener.url + "/"
        assert not [url for url in urls_in_history(chromium) if operator.token in url]
        await page.click("Lock")
        await page.type("token", link)
        await page.shows("pump")


async def test_locking_hides_everything_until_the_right_token_is_typed(broker, tmp_path, chromium):
    async with visited(broker, tmp_path, chromium, "/#users") as (page, operator):
        await page.type("name", "carol")
        await page.shows("Copy it now")
        password = await page.text(".secret")
        await page.click("Lock")
        await page.shows(FORM)
        assert "carol" not in await page.script("return document.body.innerHTML")
        await asyncio.to_thread(chromium.refresh)
        await page.shows(FORM)
        assert "Wrong token." not in await page.text("main")
        for wrong in ("not the token at all", "€ is not in Latin-1"):
            await page.type("token", wrong)
            await page.shows("Wrong token.")
            await asyncio.to_thread(chromium.refresh)
            await page.shows(FORM)
        await page.type("token", f" {operator.token} ")
        await page.lists(["alice", "bob", "carol"], "main")
        assert password not in await page.text("body")


async def test_a_replaced_token_locks_the_page_and_may_have_any_letters(broker, tmp_path, chromium):
    (await broker.connect(b"p", clean=True)).publish(b"door", b"secret", qos=0, retain=True)
    token = "zwölf € für 100% größere Schlüssel"  # noqa: S105 - a test token
    async with visited(broker, tmp_path, chromium, "/#messages") as (page, operator):
        await page.click("Payload")
        await page.shows("secret", "pre")
        (tmp_path / "admin.token").write_text(token, encoding="utf-8")
        assert operator.listener.reload() == []
        await page.shows("Wrong token.")
        assert "secret" not in await page.script("return document.body.innerHTML")
        await page.type("token", token)
        await page.shows("door")
        await page.click("Lock")
        await asyncio.to_thread(chromium.get, link_to(operator.listener.url, token))
        await page.shows("No backlog is at risk.")
