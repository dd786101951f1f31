"""Upgrades of compacted stores that a killed 0.2.0 left behind. ``compacted.py`` wrote them.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import pytest

from broker_ext.wire import Publish
from storage.api.errors import StoreCorrupt
from storage.upgrade.convert import open_old
from storage.upgrade.trees import open_trees
from tests.releases.compacted import DEVICES, LARGE
from tests.releases.recorded import RecordedDeployment

pytestmark = pytest.mark.thorough

NAMES = ["compacted/13-sqlite-topics", "compacted/13-lmdb-plain"]


def sessions_of(content):
    return {one["consumer"]["client_id"]: one for one in content["sessions"]}


@pytest.mark.parametrize("name", NAMES)
async def test_the_upgrade_keeps_all_recorded_content(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    found = await deployment.must_be_whole()
    sessions = sessions_of(found)
    assert found["ends"]["coarse"] > sessions["device-0"]["consumer"]["cursor"]
    assert [name for name, one in sessions.items() if one["loss"]] == ["loser"]
    assert [one["client_id"] for one in found["losses"]] == [f"gone-{n}" for n in range(4)]
    assert found["headroom"]["max_dead_letters"] == 4
    assert len(found["marks"]) == 5
    assert sessions["busy"]["inbound"] == [8, 9]
    assert (b"devices/0" in deployment.file.read_bytes()) == name.endswith("plain")


@pytest.mark.parametrize("name", NAMES)
async def test_sessions_resume_or_are_reset_as_before_the_upgrade(tmp_path, name):
    deployment = RecordedDeployment(tmp_path, name)
    async with deployment.serving():
        for number in range(DEVICES):
            topic = f"devices/{number}"
            queued = [
                one["payload"] for one in deployment.content["history"] if one["topic"] == topic
            ]
            device = await deployment.resume(b"device-%d" % number)
            assert await device.payloads(len(queued)) == [one.encode() for one in queued] != []
        busy = await deployment.resume(b"busy")
        again, new = await busy.publishes(2)
        assert (again.packet_id, again.dup, new.dup) == (12, True, False)
        assert int(new.payload) == int(again.payload) + 2
        assert (await (await deployment.resume(b"updating-large")).next(Publish)).payload == LARGE
        await deployment.resume(b"told")
        await deployment.resume(b"told-by-publishing")
        for client_id in (b"loser", b"gone-1"):
            assert not (await deployment.connect(client_id)).connack.session_present


async def test_the_history_takes_no_more_bytes_than_before(tmp_path):
    """Else a history at its limit would lose messages to the upgrade."""
    deployment = RecordedDeployment(tmp_path, "compacted/13-lmdb-plain")
    assert (await deployment.dump())["log"]["bytes"] <= deployment.content["log"]["bytes"]


@pytest.mark.parametrize("space", ["history", "journal", "mark", "loss", "filter", "subscription"])
async def test_a_damaged_row_stops_the_upgrade(tmp_path, space):
    deployment = RecordedDeployment(tmp_path, "compacted/13-lmdb-plain")
    with open_old(deployment.file, deployment.kind) as old:
        tree, prefix = old._place(space)
        key, raw = next(old.trees.scan(tree, prefix))
    deployment.replace(tree, key, raw[:-1] + bytes((raw[-1] ^ 1,)))
    with pytest.raises(StoreCorrupt, match="check --repair"):
        await deployment.dump()
    deployment.must_be_unchanged()


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("place", [0, 5, -1])
async def test_a_missing_row_of_the_journal_stops_the_upgrade(tmp_path, name, place):
    deployment = RecordedDeployment(tmp_path, name)
    with open_trees(deployment.file, deployment.kind) as trees:
        key, _ = list(trees.scan("journal"))[place]
    deployment.replace("journal", key, None)
    with pytest.raises(StoreCorrupt, match="journal"):
        await deployment.dump()
    deployment.must_be_unchanged()
