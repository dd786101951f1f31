"""The command line and the dashboard find three sessions in trouble among 10,000.

`gateway` has a large backlog, `meter` will soon expire with queued messages, and `pump` is reset
for exceeding max_held_messages. Each test answers five questions, which its comments state.
"""

import asyncio
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import pytest
import yaml
from selenium.webdriver.common.action_chains import ActionChains
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.remote.webdriver import WebDriver

from storage import open_store
from storage.api import Acquire, Acquired, Advance, Detach, Entry, Subscribe, Subscription
from storage.api.outbox import DeadLetter, Failure
from storage.commit.committer import Committer
from storage.system.clock import SystemClock
from tests.broker_ext.admin.dashboard import Page, link_to
from tests.support.processes import run, serving
from tests.support.waiting import wait_until

pytestmark = pytest.mark.campaign

HEALTHY: Final = 9_997
TOGETHER: Final = 2_500
HELD_MAX: Final = 5_000


async def fleet(data: Path) -> None:
    """Write the offline sessions and their backlogs directly to a store."""
    clock = SystemClock()
    store = open_store("sqlite", data, durability="os")
    opened = await store.open(now_ms=clock.now_ms())
    committer = Committer(store, clock, head=opened.log.head)

    async def offline_session(name: bytes, topic: bytes, expiry_s: int | None = None) -> None:
        incarnation, now_ms = os.urandom(16), clock.now_ms()
        version = 5 if expiry_s else 4  # only an MQTT 5 client has an interval of its own
        acquired = await committer.apply(Acquire(name, incarnation, b"", now_ms, version=version))
        assert isinstance(acquired, Acquired)
        assert acquired.snapshot is not None
        number = acquired.snapshot.consumer.id
        letter = DeadLetter(Entry(1, b"m/1", b"poison", 1), Failure.UNDELIVERABLE, now_ms, 3)
        committer.submit(
            Subscribe(number, incarnation, (Subscription(topic, 1, 0),)), lambda _: None
        )
        if name == b"meter":
            committer.submit(Advance(number, incarnation, dead=[letter]), lambda _: None)
        left = Detach(
            number, incarnation, now_ms - (90_000_000 if expiry_s else 0), expiry_s=expiry_s
        )
        await committer.apply(left)

    for begin in range(0, HEALTHY, TOGETHER):
        names = [b"dev-%04d" % n for n in range(begin, min(begin + TOGETHER, HEALTHY))]
        await asyncio.gather(*(offline_session(name, b"cmd/" + name) for name in names))
    await offline_session(b"gateway", b"g/#")
    await offline_session(b"meter", b"m/#", expiry_s=100_000)
    await offline_session(b"pump", b"p/#")
    for topic, messages in ((b"m/1", 5), (b"g/1", 3_000), (b"p/1", HELD_MAX + 1)):
        for _ in range(messages):
            committer.append(topic, b"x" * 100, 1)
        await committer.drain()
    committer.close()
    await store.close()


class ServedFleet(NamedTuple):
    """The broker process: its --data arguments, its dashboard URL and its admin token."""

    data: tuple[str, str]
    url: str
    token: str


@pytest.fixture(scope="module")
def asked() -> Iterator[ServedFleet]:
    with TemporaryDirectory() as name:
        folder = Path(name)
        asyncio.run(fleet(folder / "data"))
        config = folder / "broker.yaml"
        plugin = {"broker_ext.DurableSessionPlugin": {"max_held_messages": HELD_MAX}}
        config.write_text(yaml.safe_dump({"plugins": plugin}))
        data = ("--data", str(folder / "data"))
        where = ("--bind", "127.0.0.1:0", "--admin", "127.0.0.1:0")
        with serving(*data, *where, "--config", str(config)) as broker:
            resets = ("events", "--kind", "reset", *data)
            wait_until(lambda: "The session of pump was reset" in run(*resets).out)
            token = (folder / "data" / "admin.token").read_text().strip()
            yield ServedFleet(data, broker.line.split()[-1], token)


def test_the_command_line_answers_the_five_questions(asked: ServedFleet) -> None:
    data = asked.data
    # Who has lost messages, or will lose messages soon?
    history, following, lost, dropped = run("history", *data).out.splitlines()[:4]
    assert dropped == "dropped since the start: 5,001 session_reset"
    assert history.startswith("history ")
    assert history.endswith(", largest backlog: gateway")
    assert re.fullmatch("pump lost messages .* ago", lost)
    assert re.fullmatch(r"meter will lose messages in [23]\.\d h", following)
    # Who has a backlog? Would each session resume if its client connected now?
    lines = run("sessions", "--limit", "4", *data).out.splitlines()
    notes = " ".join(line.strip() for line in lines if line.startswith(" "))
    rows = [re.split("  +", line) for line in lines if not line.startswith(" ")]
    heads, meter, pump, gateway, healthy, _ = rows
    assert heads == ["client id", "state", "for", "backlog", "oldest", "size", "status"]
    assert (meter[0], meter[3], meter[5]) == ("meter", "5", "565 B")
    assert meter[6] == "resumes"
    assert notes.startswith("The session loses messages in ")
    assert notes.endswith("is reset: queued messages were deleted (max_held_messages).")
    assert (pump[0], pump[3], pump[6]) == ("pump", "0", "is reset")
    assert (gateway[0], gateway[3], gateway[5]) == ("gateway", "3,000", "339 kB")
    assert gateway[6] == "resumes"
    assert (healthy[0], healthy[3], healthy[6]) == ("dev-0000", "0", "resumes")
    assert "3,000  g/1" in run("session", "gateway", *data).out
    # Where did a message go?
    went = json.loads(run("trace", "g/1", *data, "--json").out)
    assert [(r["client_id"], r["outcome"]) for r in went["subscribers"]] == [("gateway", "waits")]
    # Which messages could not be delivered, and why?
    (letter,) = json.loads(run("outbox", "dead-letters", *data, "--json").out)
    assert (letter["destination"], letter["failure"]) == ("meter", "undeliverable")
    # `top` summarizes the answers.
    top = run("top", "--once", *data).out
    assert all(one in top for one in (lost.partition(" ago")[0][:18], "meter", "1 dead letter"))


@pytest.mark.nightly
def test_the_dashboard_answers_the_five_questions(asked: ServedFleet, chromium: WebDriver) -> None:
    page = Page(chromium)
    chromium.get(link_to(asked.url, asked.token))
    # Who has lost messages, or will lose messages soon?
    page.shows("meter loses messages in ", ".verdict.loss")
    page.shows("pump lost messages.", ".also.loss")
    page.shows("largest backlog: gateway", ".facts")
    page.shows("1 dead letter", ".facts")
    # Who has a backlog? Would each session resume if its client connected now?
    meter, pump, gateway, healthy = page.rows("section:has(#sessions)")[:4]
    assert (meter[0], meter[3], meter[5]) == ("meter", "5", "565 B")
    assert re.fullmatch(r"resumes for [23](\.\d)? h", meter[6])
    assert (pump[0], pump[3], pump[6]) == ("pump", "", "is reset")
    assert (gateway[0], gateway[3], gateway[5:]) == ("gateway", "3,000", ["339 kB", "resumes"])
    assert (healthy[0], healthy[3], healthy[6]) == ("dev-0000", "", "resumes")
    page.click("pump")
    page.shows("is reset: queued messages were deleted", "dialog[open]")
    ActionChains(chromium).send_keys(Keys.ESCAPE).perform()
    # Where did a message go?
    page.click("Messages")
    page.type("what", "g/1")
    assert page.rows("section:has(#message)")[0][:2] == ["gateway", "queued"]
    # Which messages could not be delivered, and can they be sent again?
    page.click("Delivery")
    assert page.rows("section:has(#letters)")[0][:3] == ["m/1", "meter", "undeliverable"]
    page.click("Send again")
    page.shows("There are none.", "section:has(#letters)")
    (record,) = json.loads(run("outbox", "audit", *asked.data, "--json").out)
    assert (record["actor"], record["queue"]) == ("the page", "$sessions")
