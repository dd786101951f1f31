"""Events and receipts that an earlier release had not yet published survive the upgrade.

``reported.py`` wrote the stores of 0.3.0, and ``dropped.py`` those of 0.4.0.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import json

import pytest

from broker_ext.wire import Publish
from storage.upgrade.trees import open_trees
from tests.releases.recorded import RecordedDeployment

pytestmark = pytest.mark.thorough

NAMES = [
    "reported/14-sqlite-sealed",
    "reported/14-lmdb-plain",
    "dropped/15-sqlite-sealed",
    "dropped/15-lmdb-plain",
]


@pytest.mark.parametrize("name", NAMES)
async def test_the_upgrade_keeps_all_recorded_content_and_the_timeline(tmp_path, name):
    def timeline():
        with open_trees(deployment.file, deployment.kind) as trees:
            return dict(trees.scan("meta", b"timeline"))[b"timeline"]

    deployment = RecordedDeployment(tmp_path, name)
    before = timeline()
    await deployment.must_be_whole()
    assert timeline() == before


async def test_the_pending_events_of_0_3_0_are_published_after_the_upgrade(tmp_path):
    deployment = RecordedDeployment(tmp_path, NAMES[0])
    async with deployment.serving(events=True, receipts=["cmd/#"]):
        backend = await deployment.resume(b"backend")
        wanted = {
            (b"disconnected", "busy", "crash"),
            (b"dropped", "late", "expired"),
            (b"reset", "gone", "max_bytes"),
            (b"dropped", "gone", "session_reset"),
        }
        while wanted:
            event = await backend.next(Publish)
            fields = json.loads(event.payload)
            wanted.discard((event.topic.split(b"/")[1], fields["client_id"], fields.get("reason")))
        assert not (await deployment.connect(b"untold")).connack.session_present


async def test_each_receipt_that_0_4_0_has_left_is_published_once(tmp_path):
    wanted = [
        ("clean", "cmd/clean/fresh", "session_ended"),
        ("clean", "cmd/clean/meanwhile", "session_ended"),
        ("left", "cmd/left/queued", "unsubscribed"),
        ("local", "cmd/local/own", "unsubscribed"),
        ("reset", "cmd/reset/queued", "session_reset"),
        ("reset", "cmd/reset/sent", "session_reset"),
        ("resolved", "cmd/all", "expired"),
        ("screen", "cmd/screen", "superseded"),
        ("screen", "cmd/screen", "superseded"),
        ("unresolved", "cmd/all", "expired"),
    ]
    deployment = RecordedDeployment(tmp_path, "dropped/15-sqlite-sealed")
    async with deployment.serving(receipts=["cmd/#"], retain_for=3600):
        backend = await deployment.resume(b"backend")
        receipts = map(json.loads, await backend.payloads(len(wanted)))
        assert sorted((one["client_id"], one["topic"], one["reason"]) for one in receipts) == wanted
        await backend.quiet()
    found = await deployment.dump()
    assert found["violations"] == []
    assert not any(session["consumer"]["dropped"] for session in found["sessions"])
