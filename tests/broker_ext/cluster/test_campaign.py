"""No acknowledged message is lost when owners are killed, stopped or paused, and NATS servers die.

The test causes 4 failovers, or 200 with ``--long``. To repeat a run's random decisions and print
each failover, run ``python -m tests.broker_ext.cluster.campaign SEED KILLS``.
"""

from pathlib import Path

import pytest

from tests.broker_ext.cluster.campaign import run

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

KILLS = 4
KILLS_LONG = 200


@pytest.mark.timeout(7200)
@pytest.mark.promise("P19")
async def test_after_a_failover_the_replicas_are_equal(
    tmp_path: Path, seed: int, *, long: bool
) -> None:
    kills = KILLS_LONG if long else KILLS
    replay = f"python -m tests.broker_ext.cluster.campaign {seed} {kills}"
    print(replay)  # noqa: T201 - pytest shows it when the test fails
    verdict = await run(tmp_path, seed, kills)
    told = "\n".join([replay, str(dict(verdict.counts)), verdict.wrong])
    assert not verdict.wrong, told
    assert verdict.counts["deaths"] >= kills, told
