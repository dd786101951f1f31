"""The promises hold while broker processes are killed at random times and at named steps.

``--long`` raises the number of kills to 200. To repeat a run's decisions, set
AMQTT_DURABLE_SEED, or run ``python -m tests.crash --seed N --store S --kills K``, which also
prints each crash.
"""

from pathlib import Path

import pytest

from broker_ext.wire import Publish
from tests.crash.campaign import Campaign, Kind, run
from tests.crash.clients import END
from tests.crash.points import POINTS, arm
from tests.simulation.facts import Got, Stored
from tests.simulation.oracle import find_violations
from tests.support.cases import nightly_except

pytestmark = pytest.mark.each_store

KILLS = 7
KILLS_FEW = 4
KILLS_LONG = 200


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
@pytest.mark.promise("P1", "P5", "P6", "P9")
async def test_no_promise_is_broken_by_two_kills(store: Kind, tmp_path: Path, seed: int) -> None:
    await campaign(store, tmp_path, seed + 1, kills=2)  # other crash points than in the next test


@pytest.mark.campaign
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
@pytest.mark.promise("P1", "P5", "P6", "P9")
async def test_no_promise_is_broken_however_often_the_broker_is_killed(
    store: Kind, tmp_path: Path, seed: int, *, long: bool
) -> None:
    await campaign(store, tmp_path, seed, KILLS_LONG if long else KILLS)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("store", nightly_except(["sqlite"], ["lmdb", "sqlite"]))
async def test_no_promise_is_broken_though_keys_are_rotated_meanwhile(
    store: Kind, tmp_path: Path, seed: int, *, long: bool
) -> None:
    await campaign(store, tmp_path, seed, KILLS_LONG if long else KILLS_FEW, is_encrypted=True)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
@pytest.mark.promise("P11")
async def test_no_promise_is_broken_though_the_disk_is_full_now_and_then(
    store: Kind, tmp_path: Path, seed: int, *, long: bool
) -> None:
    await campaign(store, tmp_path, seed, KILLS_LONG if long else KILLS_FEW, is_short=True)


async def campaign(
    store: Kind,
    folder: Path,
    seed: int,
    kills: int,
    *,
    is_encrypted: bool = False,
    is_short: bool = False,
) -> None:
    options = " --sealed" * is_encrypted + " --full" * is_short
    replay = f"python -m tests.crash --store {store} --seed {seed} --kills {kills}{options}"
    print(replay)  # noqa: T201 - pytest shows it when the test fails
    verdict = await run(folder, store, seed, kills, is_encrypted=is_encrypted, is_short=is_short)
    told = "\n".join([replay, str(dict(verdict.counts)), verdict.wrong])
    assert not verdict.wrong, told
    assert verdict.counts["deaths"] >= kills, told
    assert verdict.counts["owed"] > 10 * kills, f"too little happened to judge by: {told}"


@pytest.mark.campaign
async def test_the_oracle_detects_faults_planted_in_the_recording_of_a_real_run(
    tmp_path: Path,
) -> None:
    once = Campaign(tmp_path, "sqlite", seed=1, kills=1)
    assert not (await once.run()).wrong

    def rules(falsify):
        return {finding.rule for finding in find_violations([*map(falsify, once.facts)])}

    def marker_as(payload):
        def falsify(fact):
            is_publish = type(fact) is Got and type(fact.packet) is Publish
            if is_publish and fact.packet.topic == END.encode():
                return fact._replace(packet=fact.packet._replace(payload=payload))
            return fact

        return falsify

    def without_subscriptions(fact):
        return fact._replace(subscriptions={}) if type(fact) is Stored else fact

    assert rules(marker_as(b"")) == {"lost"}
    assert rules(marker_as(b"unheard-of")) == {"lost", "never-published"}
    assert rules(without_subscriptions) == {"wrong-record"}


def test_a_crash_point_that_is_not_known_is_an_error() -> None:
    with pytest.raises(KeyError):
        arm("commit.sometimes", 1)
    assert all(point.most > 0 for point in POINTS.values())
