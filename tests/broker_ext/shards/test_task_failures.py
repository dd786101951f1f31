"""After a bug in a background task, a shard restarts, and the supervisor keeps watching NATS."""

import sys

import pytest

from tests.broker_ext.shards import served
from tests.broker_ext.shards.short_timers import _quick_timers, shards  # noqa: F401
from tests.support.bugs import FailingOnce
from tests.support.waiting import until

FAILING_SUPERVISOR = """
import itertools, sys
from broker_ext.cli import main
from broker_ext.shards.hosting.local_nats import LocalNats

calls, greets = itertools.count(), LocalNats._greets

def probe(server):
    assert next(calls)
    print("NATS is probed again", file=sys.stderr, flush=True)
    return greets(server)

LocalNats._greets = probe
main()
"""


@pytest.mark.thorough
async def test_a_shard_asks_for_its_restart(shards, monkeypatch):  # noqa: F811
    FailingOnce(monkeypatch, shards[0].member.writer, "send_again_if_due")
    await until(lambda: shards[0].has_given_way)
    assert not shards[1].has_given_way
    await shards[0].crash()


@pytest.mark.campaign
@pytest.mark.nightly
def test_the_supervisor_keeps_probing_nats(tmp_path, monkeypatch):
    monkeypatch.setattr(served, "COMMAND", (sys.executable, "-c", FAILING_SUPERVISOR))
    with served.served(tmp_path / "data", 2) as broker:
        broker.wait_for(lambda: "NATS is probed again" in broker.log)
        assert "LocalNats.watch has failed" in broker.log
