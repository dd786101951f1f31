"""A store of 0.4.0 with each kind of pending notice. ``notices.py`` has filled it.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import pytest

from storage.api import SESSION_DELETED
from tests.releases.notices import KEPT, REPORTS, acknowledge_a_message, report_of
from tests.releases.recorded import RecordedDeployment

NAME = "notices/15-sqlite-plain"


async def test_the_upgrade_keeps_each_notice(tmp_path):
    found = await RecordedDeployment(tmp_path, NAME).must_be_whole()
    notices = {one["consumer"]["client_id"]: one["consumer"]["notice"] for one in found["sessions"]}
    assert notices["never-returned"] == SESSION_DELETED._asdict()
    assert notices["publisher"]["times"] == 2


@pytest.mark.thorough
async def test_connack_repeats_each_notice_of_0_4_0_until_the_client_has_read_it(tmp_path):
    deployment = RecordedDeployment(tmp_path, NAME)
    async with deployment.serving():
        for name, due in REPORTS.items():
            for _ in range(2):
                client = await deployment.connect(name.encode(), **KEPT)
                is_present, properties = report = report_of(client)
                assert (is_present, properties.get("resume")) == due, name
                assert report == deployment.packet_ids[name], "0.4.0 has reported something else"
            if name == "gap":
                assert await client.payloads(1) == [b"2"]
            await acknowledge_a_message(deployment, client)
            assert report_of(await deployment.connect(name.encode(), **KEPT)) == [True, {}], name
