"""What operators see of followers, and of the history that `retain_for` keeps for them.

A follower is a client that reads the history from a position that the client itself keeps.

`ask` subscribes a follower, `after` a position or from the `last` n messages. `place` returns a
delivery's position. `verdict` returns a SUBACK's Reason String and User Properties.
"""

import asyncio

import pytest

from broker_ext.admin import health
from broker_ext.admin.losses import losses
from broker_ext.admin.metrics import exposition
from broker_ext.admin.problems import problems
from broker_ext.cli.session_views import print_problems
from broker_ext.retention import urgent_sessions
from tests.broker_ext.admin.dashboard import opened
from tests.broker_ext.sessions.followers import after, ask, last, place, reader, verdict
from tests.support.mqtt import publisher, running
from tests.support.retention import run_retention

KEPT = {"history_filters": ("k/#",), "retain_for_s": 1000.0}


async def lags(broker):
    rows = (await problems(broker.core))["followers"]
    return [(row["client_id"], row["lag"], bool(row["left_ms"])) for row in rows]


async def test_a_follower_shows_its_lag_and_its_restart_drops_nothing(capsys):
    async with running(**KEPT, max_inflight=5) as broker:
        sender, follower = await publisher(broker), await reader(broker)
        await sender.deliver(b"k/1", *[b"x"] * 30)
        await ask(follower, last(30), b"k/#")
        first, *_ = await follower.publishes(5, ack=False)
        assert await lags(broker) == [("r", 25, False)]
        await follower.cut()
        await sender.deliver(b"k/1", b"x")
        assert await lags(broker) == [("r", 26, True)]
        assert not any((await losses(broker.core))["dropped"].values())
        metrics, _ = await exposition(broker.core, "", {})
        assert b'follower_lag_offsets{client_id="r"} 26' in metrics
        print_problems(await problems(broker.core))
        assert "offline for" in capsys.readouterr().out
        follower = await reader(broker)
        await ask(follower, after(place(first)), b"k/#")
        await follower.publishes(30)
        assert await lags(broker) == [("r", 0, False)]


async def resume_after_a_gap(broker):
    start = broker.core.history.position
    await (await publisher(broker)).deliver(b"k/1", b"deleted")
    await run_retention(broker.core)
    broker.clock.advance(ms=2_000_000)
    await (await publisher(broker)).deliver(b"k/1", b"oldest")
    await run_retention(broker.core)
    await broker.crash_and_restart()
    follower = await reader(broker)
    _, details = verdict(await ask(follower, after(start), b"k/#"))
    await ask(follower, after((start.generation, int(details[b"floor"]))), b"k/#")
    assert await follower.payloads(1) == [b"oldest"]


async def test_a_follower_with_a_gap_is_named_for_a_day():
    async with running(**KEPT) as broker:
        await resume_after_a_gap(broker)
        broker.clock.advance(ms=23 * 3_600_000)
        (row,) = (await problems(broker.core))["problems"]
        assert (row["client_id"], row["kind"]) == ("r", "follower_gap")
        assert "(410)" in row["text"]
        broker.clock.advance(ms=3_600_000)
        assert not (await problems(broker.core))["problems"]


async def test_the_dashboard_names_a_follower_with_a_gap(tmp_path, chromium):
    async with running(**KEPT) as broker:
        await resume_after_a_gap(broker)
        async with opened(broker, tmp_path, chromium) as (page, _):
            await asyncio.to_thread(page.shows, "r could not resume", ".verdict.loss")
            await asyncio.to_thread(page.shows, "r\tonline\t0", "section:has(#followers)")


@pytest.mark.thorough
@pytest.mark.parametrize("limit", [{"max_messages": 100}, {"max_bytes": 2_000_000}])
@pytest.mark.parametrize(("devices", "is_at_risk"), [(1, False), (30, True)])
async def test_only_what_sessions_are_owed_puts_them_at_risk(
    limit, devices, is_at_risk, monkeypatch, tmp_path
):
    """The history is at 90 % of its limit in each case."""
    monkeypatch.setattr(urgent_sessions, "URGENT_MAX", 2)
    monkeypatch.setattr(health, "COUNT_TIMEOUT_S", 20)
    async with running(**KEPT, **limit) as broker:
        sender = await publisher(broker)
        for number in range(30):
            topic = b"cmd/%d" % number if number < devices else b"k/1"
            if number < devices:
                await broker.offline_session(b"device-%d" % number, topic)
            await sender.deliver(topic, *[bytes(20_000)] * 3)
        assert bool((await losses(broker.core))["near_limit"]) is is_at_risk
        _, report = await health.Health(broker.core, tmp_path, lambda: True).ready()
        (check,) = (one for one in report["checks"] if one["name"] == "sessions")
        assert check["state"] == ("warning" if is_at_risk else "ok")
