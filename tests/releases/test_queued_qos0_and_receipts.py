"""Stores of 0.4.0 with queued QoS 0 and unpublished receipts. ``announced.py`` has filled them.

``RecordedDeployment`` unpacks a store that an earlier release wrote. The store has three QoS 0
messages and six subscribers. 0.4.0 had sent each subscriber none, some or all of those messages,
and recorded that progress in a different way for each. No message may be sent a second time.
"""

import json

import pytest

from broker_ext.wire import Publish
from tests.releases.recorded import RecordedDeployment

NAMES = ["announced/15-sqlite-sealed", "announced/15-lmdb-plain"]


@pytest.mark.parametrize("name", NAMES)
async def test_the_upgrade_keeps_all_recorded_content(tmp_path, name):
    await RecordedDeployment(tmp_path, name).must_be_whole()


@pytest.mark.thorough
@pytest.mark.promise("P18")
async def test_only_unsent_qos0_messages_and_pending_receipts_are_sent_after_the_upgrade(tmp_path):
    deployment = RecordedDeployment(tmp_path, NAMES[0])
    sent = {b"offline": 0, b"waiting": 0, b"amid": 1, b"left": 2, b"live": 3, b"lagging": 3}
    async with deployment.serving(events=True, receipts=["cmd/#"]):
        publisher = await deployment.connect(b"publisher", clean=True)
        await publisher.deliver(b"t", b"new", qos=0)
        await publisher.quiet()
        for name, count in sent.items():
            owed = [b"1", b"2", b"3", b"new"][count:]
            assert await (await deployment.resume(name)).payloads(len(owed)) == owed, name
        backend = await deployment.resume(b"backend")
        wanted = {("late", "expired"), ("gone", "max_bytes"), ("gone", "session_reset")}
        while wanted:
            fields = json.loads((await backend.next(Publish)).payload)
            wanted.discard((fields["client_id"], fields.get("reason")))
        assert not (await deployment.connect(b"gone")).connack.session_present
