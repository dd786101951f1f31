"""The dashboard tells which host has had a handler, and what it knows of an absent program."""

import socket

from broker_ext.cli.times import utc_moment
from broker_ext.metrics.problem_kinds import ProblemKind
from tests.broker_ext.admin.dashboard import Page, link_to, visited
from tests.broker_ext.attach.network import ADMIN_TOKEN, Site, started

HANDLERS, HOSTS = "section:has(#handlers)", "dialog[aria-label=Hosts]"


def test_a_handler_names_its_host_and_the_replay_that_repairs_it(tmp_path, monkeypatch, chromium):
    page, host = Page(chromium), f"{socket.gethostname()} (127.0.0.1)"
    with Site(tmp_path, monkeypatch).serving() as site:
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
        *words, since = page.text(f"{HOSTS} code").split()[:5]
        chromium.get("about:blank")
        (turn,) = site.ask("outbox_backlog")[0]["handler"]["turns"]
    assert words == ["amqtt-durable", "replay", "app", "--since"]
    assert abs(utc_moment(since) - turn["oldest_ms"]) < 1000


async def test_an_absent_program_may_be_frozen(broker, tmp_path, chromium):
    problems, now_ms = broker.core.events.problems, broker.clock.now_ms()
    problems.note(ProblemKind.PROGRAM_ABSENT, b"$inline/app", "text", now_ms, is_new=True)
    async with visited(broker, tmp_path, chromium) as (page, _):
        await page.shows("An attached program is stopped, frozen or cut off.", ".verdict")
