"""A store of 0.10.0 keeps its epochs, gaps, replayed ranges and witness.

``replayed.py`` has filled the store.
"""

import json

import pytest

from tests.releases.recorded import RecordedDeployment
from tests.releases.replayed import NAMES, described, keeping_application
from tests.support.waiting import until


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"replayed/{request.param}")


def program(deployment, received, losses):
    witness = deployment.folder / "witness.json"
    # Without the downtime, the recorded reports are never a day old.
    broker = keeping_application(
        deployment.kind, deployment.data, deployment.keys, witness, max_downtime=0
    )
    for name in NAMES:
        broker.handler(name, f"{name}/#", on_loss=losses.append)(received.append)
    return broker


@pytest.mark.each_store
async def test_the_store_opens_whole(deployment):
    await deployment.must_be_whole()


@pytest.mark.thorough
async def test_only_unrepaired_losses_are_reported_and_a_replay_has_the_recorded_ids(deployment):
    recorded = json.loads((deployment.folder / "messages.json").read_text())
    received, losses = [], []

    async def reports_are(*expected):
        async def is_so():
            rows = (await deployment.ask("problems"))["problems"]
            found = {(row["client_id"], row["kind"]) for row in rows if row["kind"] != "not_opened"}
            return found == set(expected)

        await until(is_so)

    async with program(deployment, received, losses) as broker:
        await broker.handlers_idle()
        await reports_are(
            ("$inline/absent", "handler_gap"), ("$inline/rejected", "handler_rejects")
        )
        for name in NAMES:
            await deployment.ask("replay", handler=name, since_ms=1, partial=True)
        del recorded["other/0"]
        await until(lambda: {message.topic for message in received} == recorded.keys())
        await reports_are()
    assert {message.topic: described(message) for message in received} == recorded
    assert [lost.code for lost in losses] == [410]


@pytest.mark.thorough
async def test_the_recorded_witness_reveals_a_restore(deployment):
    witness, losses = deployment.folder / "witness.json", []
    progress = json.loads(witness.read_text())
    witness.write_text(json.dumps(progress | {"head": progress["head"] + 1}))
    async with program(deployment, [], losses):
        await until(lambda: any(lost.code == 409 for lost in losses))
