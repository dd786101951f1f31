"""The dashboard tells which host has had a handler, and what it knows of an absent program."""

import socket

import pytest

from broker_ext.admin.replay import replay_preview
from broker_ext.cli.times import utc_moment
from broker_ext.metrics.problem_kinds import ProblemKind
from tests.broker_ext.admin.dashboard import Page, link_to, visited
from tests.broker_ext.attach.network import ADMIN_TOKEN, Site, started
from tests.broker_ext.inline.programs import add, idle
from tests.support.retention import run_retention

HANDLERS, HOSTS = "section:has(#handlers)", "dialog[aria-label=Hosts]"


@pytest.mark.parametrize("has_history", [True, False])
def test_a_handler_names_its_host_and_a_replay_if_the_history_has_its_messages(
    has_history, tmp_path, monkeypatch, chromium
):
    page, host = Page(chromium), f"{socket.gethostname()} (127.0.0.1)"
    site = Site(tmp_path, monkeypatch)
    site.options = {"retain_for": "1d"} if has_history else {}
    with site.serving():
        program = site.program()
        program.handler("app", "s/#")(lambda _: None)
        with started(program):
            program.publish_blocking("s/1", "1")
            chromium.get(link_to(site.url, ADMIN_TOKEN))
            page.shows(f" on {host} since ", HANDLERS)
            page.shows("1", f"{HANDLERS} td[data-unit=handled]")
        page.shows("its program is absent", HANDLERS)
        page.click("Hosts")
        page.shows(f"{host} from ", HOSTS)
        page.shows("To repeat" if has_history else "Without the option retain_for", HOSTS)
        words = page.text(f"{HOSTS} code").split()
        chromium.get("about:blank")
        (turn,) = site.ask("outbox_backlog")[0]["handler"]["turns"]
    if has_history:
        assert words[:4] == ["amqtt-durable", "replay", "app", "--since"]
        assert abs(utc_moment(words[4]) - turn["oldest_ms"]) < 1000
    else:
        assert not words


async def test_the_preview_of_a_replay_follows_the_history(broker):
    await broker.restart(retain_for_s=60, history_filters=("#",))
    await add(broker, lambda _: None)
    publisher = await broker.connect(clean=True)
    await publisher.deliver(b"s/1", b"only a message proves since when the history is complete")
    broker.clock.advance(ms=1000)
    since_ms = broker.clock.now_ms()
    await publisher.deliver(b"s/1", b"old")
    broker.clock.advance(ms=50_000)
    await publisher.deliver(b"s/1", b"new")
    await idle(broker)
    found = []
    for _ in range(3):
        await run_retention(broker.core)
        preview = await replay_preview(broker.core, handler="app", since_ms=since_ms)
        found.append((preview["has_messages"], bool(preview["missing"])))
        broker.clock.advance(ms=40_000)
    assert found == [(True, False), (True, True), (False, True)]


async def test_an_absent_program_may_be_frozen(broker, tmp_path, chromium):
    problems, now_ms = broker.core.events.problems, broker.clock.now_ms()
    problems.note(ProblemKind.PROGRAM_ABSENT, b"$inline/app", "text", now_ms, is_new=True)
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("An attached program is stopped, frozen or cut off.", ".verdict")
