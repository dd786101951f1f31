"""Every session receives all matching messages, or gets Session Present 0.

The campaign runs a few broker processes, or ten times as many with ``--long`` or
AMQTT_DURABLE_LONG=1. Set AMQTT_DURABLE_SEED to repeat a run's decisions.
"""

import os

import pytest

from broker_ext.wire import Publish
from tests.resume.campaign import Campaign, Mode
from tests.simulation.facts import Got
from tests.storage.engine.raw import Kind
from tests.storage.harness import scratch

pytestmark = pytest.mark.campaign


@pytest.mark.timeout(7200)
@pytest.mark.parametrize("mode", ["reset", "resume"])
@pytest.mark.parametrize("kind", ["lmdb", "sqlite"])
async def test_no_session_has_a_silent_gap_after_kills_restores_and_pruning(
    kind: Kind, mode: Mode, seed: int, *, long: bool
) -> None:
    with scratch() as folder:
        campaign = Campaign(folder, kind, mode, seed)
        wrong = await campaign.run(50 if long or os.environ.get("AMQTT_DURABLE_LONG") else 5)
    assert not wrong, "\n".join([f"AMQTT_DURABLE_SEED={seed}", *wrong[:20]])
    received = [one for one in campaign.facts if type(one) is Got and type(one.packet) is Publish]
    assert len(received) > 20, "too little happened to judge by"
