"""Searching and counting sessions, at a bounded cost for each request."""

import pytest

from broker_ext.admin import session_scan
from broker_ext.admin.session_scan import session_counts
from broker_ext.admin.sessions import session, sessions
from tests.broker_ext.admin.control_socket import command, controlled


async def found(broker, limit=100, **query):
    names, after = [], ""
    while True:
        page = await sessions(broker.core, after=after, limit=limit, **query)
        assert len(page["sessions"]) <= limit
        names += [row["client_id"] for row in page["sessions"]]
        if not (after := page["next"]):
            return sorted(names)


@pytest.fixture
def records_read(broker, monkeypatch):
    """Limit a request to 8 records, and collect the number of records in each store read."""
    monkeypatch.setattr(session_scan, "RECORDS_MAX", 8)
    monkeypatch.setattr(session_scan, "READ_MAX", 4)
    sizes, consumers = [], broker.store.consumers

    async def counted(*args):
        records = await consumers(*args)
        sizes.append(len(records))
        return records

    monkeypatch.setattr(broker.store, "consumers", counted)
    return sizes


@pytest.mark.parametrize("limit", [1, 2, 100])
async def test_sessions_are_found_by_part_of_the_id_by_user_and_by_state(broker, limit):
    ann = {"user": b"ann", "password": b"secret"}
    await (await broker.subscriber(b"Pump-1", b"a", **ann)).disconnect()
    await broker.offline_session(b"pump-2", b"b")
    await broker.subscriber(b"pump-3", b"$share/g/b", **ann)
    await broker.connect(b"pump-4", clean=True, **ann)
    await broker.connect(b"pump-5", version=5, expiry=0)  # has a problem: listed first
    # Pump-1 gets a backlog, so it is also listed ahead of the others.
    await (await broker.connect(b"valve", clean=True)).deliver(b"a", b"1")
    pumps = ["Pump-1", "pump-2", "pump-3", "pump-4", "pump-5"]
    assert await found(broker, limit) == [*pumps, "valve"]
    assert await found(broker, limit, search="UMP") == pumps
    assert await found(broker, limit, search="%") == []
    assert await found(broker, limit, user="ann") == ["Pump-1", "pump-3", "pump-4"]
    assert await found(broker, limit, user="") == ["pump-2", "pump-5", "valve"]
    assert await found(broker, limit, state="offline") == pumps[:2]
    assert await found(broker, limit, state="online") == [*pumps[2:], "valve"]
    assert await found(broker, limit, search="p", user="ann", state="online") == pumps[2:4]


async def test_a_search_reads_a_bounded_number_of_records_for_each_request(broker, records_read):
    for number in range(30):
        await broker.offline_session(b"device-%02d" % number, b"a")
    page = await sessions(broker.core, search="-29")
    assert (page["sessions"], sum(records_read)) == ([], 8)
    assert await found(broker, search="-29") == ["device-29"]
    records_read.clear()
    assert await found(broker, state="online") == records_read == []


async def test_counts_leave_out_groups_and_deleted_sessions(broker):
    await broker.offline_session(b"offline", b"a")
    await broker.offline_session(b"deleted", b"a")
    await broker.subscriber(b"online", b"$share/g/a")
    await broker.connect(b"clean", clean=True)
    await broker.core.forget(b"deleted")
    counts = await session_counts(broker.core)
    assert (counts["online"], counts["clean"], counts["offline"]) == (2, 1, 1)
    assert not counts["is_counting"]


async def test_a_large_fleet_is_counted_in_bounded_steps(broker, records_read):
    for number in range(20):
        await broker.offline_session(b"device-%02d" % number, b"a")
    steps = [await session_counts(broker.core) for _ in range(4)]
    assert [(one["offline"], one["counted_ms"] > 0, one["is_counting"]) for one in steps] == [
        (8, False, True),
        (16, False, True),
        (20, True, False),
        (20, True, True),  # the last count stands while the next one runs
    ]
    assert sum(records_read) == 28


async def test_a_session_has_the_address_of_its_last_connection(broker):
    device = await broker.subscriber(b"device", b"a")
    address = "{}:{}".format(*device._writer.get_extra_info("sockname"))
    assert (await session(broker.core, client_id="device"))["address"] == address
    await device.disconnect()
    assert (await session(broker.core, client_id="device"))["address"] == address
    await broker.restart()
    assert (await session(broker.core, client_id="device"))["address"] == ""


@pytest.mark.unix_socket
@pytest.mark.usefixtures("records_read")
async def test_top_lists_sessions_behind_pages_of_deleted_ids(broker, tmp_path):
    for number in range(40):
        await broker.offline_session(b"app-%d" % number, b"news")
        await broker.core.forget(b"app-%d" % number)
    names = ["aaa", "dev-1", "dev-2"]
    for name in names:
        await broker.offline_session(name.encode(), b"cmd")
    async with controlled(broker, tmp_path):
        top = (await command(tmp_path, "top", "--once")).output
    assert [name for name in names if name in top] == names


@pytest.mark.usefixtures("records_read")
async def test_a_deleted_id_costs_a_search_no_more_than_a_session(broker):
    for number in range(5):
        await broker.offline_session(b"app-%d" % number, b"news")
        await broker.core.forget(b"app-%d" % number)
    await broker.offline_session(b"dev", b"cmd")
    assert [row["client_id"] for row in (await sessions(broker.core))["sessions"]][-1:] == ["dev"]
