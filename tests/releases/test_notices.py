"""A store of 0.4.0 with each kind of pending notice. ``notices.py`` has filled it."""

from storage.api import SESSION_DELETED
from tests.releases.notices import KEPT, REPORTS, acknowledge_a_message, report_of
from tests.releases.recorded import Fixture

NAME = "notices/15-sqlite-plain"


async def test_the_upgrade_keeps_each_notice(tmp_path):
    found = await Fixture(tmp_path, NAME).must_be_whole()
    notices = {one["consumer"]["client_id"]: one["consumer"]["notice"] for one in found["sessions"]}
    assert notices["never-returned"] == SESSION_DELETED._asdict()
    assert notices["publisher"]["times"] == 2


async def test_each_client_gets_the_report_of_the_release_until_it_has_read_it(tmp_path):
    site = Fixture(tmp_path, NAME)
    async with site.serving():
        for name, due in REPORTS.items():
            for _ in range(2):
                client = await site.connect(name.encode(), **KEPT)
                is_present, properties = report = report_of(client)
                assert (is_present, properties.get("resume")) == due, name
                assert report == site.packet_ids[name], "0.4.0 has reported something else"
            if name == "gap":
                assert await client.payloads(1) == [b"2"]
            await acknowledge_a_message(site, client)
            assert report_of(await site.connect(name.encode(), **KEPT)) == [True, {}], name
