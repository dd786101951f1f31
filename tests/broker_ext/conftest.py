"""Fixtures of the broker's tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from tests.storage.harness import Backend, OnDisk, scratch
from tests.support.mqtt import Broker, Variant, running

WIRE_SUITES = {
    "sessions/test_acknowledgements",
    "connections/test_mqtt5_scenarios",
    "sessions/test_exactly_once",
    "connections/test_mqtt5",
    "routing/test_options",
    "routing/test_properties",
    "connections/test_publish_reasons",
    "connections/test_reason_codes",
    "history/test_resume",
    "history/test_retained",
    "sessions/test_subscriptions",
    "sessions/test_takeover",
    "sessions/test_wills",
}
"""Campaigns run these again with abrupt clients, without and with a topic plugin."""
IN_ONE_TURN = {
    "test_messages_of_one_chunk_share_one_commit",
    "test_a_message_published_while_a_subscribe_is_saved_comes_once",
    "test_retained_messages_come_after_what_was_published_before_the_subscribe",
}
"""These need steps to share one loop iteration, so they do not run with the slow plugin."""

SESSIONS = Path(__file__).with_name("sessions")
"""Campaigns run these again on SQLite with tiny limits, and with a compaction in each commit."""
NOT_COMPACTED = {
    "test_0x83_a_position_whose_messages_are_gone_is_refused",
    "test_a_loss_while_reading_ends_the_connection_with_the_verdict",
    "test_after_the_grace_period_the_backlog_is_a_recorded_loss",
    "test_an_offline_session_is_gone_and_its_client_is_told",
    "test_what_the_group_had_is_pruned_although_members_sleep",
    "test_what_was_settled_is_pruned_when_everybody_has_left",
}
"""These look at what the broker's own compaction deletes, so they only get the tiny limits."""
NOT_AGAIN = {
    # they damage or replace the store in memory
    "test_a_group_ahead_of_the_head_begins_again_at_the_head",
    "test_a_group_of_another_generation_begins_again_where_so_configured",
    "test_a_group_of_another_generation_goes_on_and_is_bound",
    "test_a_group_whose_record_was_left_out_by_a_repair_begins_again",
    "test_an_unchecked_resume_is_told_until_the_client_has_answered",
    "test_packet_id_of_a_backup_hides_no_later_message",
    "test_packet_ids_are_adjusted_once_for_a_restore",
    # it needs a read to return more than one block
    "test_own_and_shared_deliveries_take_turns_in_a_full_window",
    # they take seconds, and store no message
    "test_a_session_may_have_ten_thousand_filters",
    "test_a_thousand_connects_for_one_id_end_with_one_owner",
}
ON_SQLITE = {"tiny", "compacted"}


def pytest_generate_tests(metafunc):
    path, name, again = metafunc.definition.path, metafunc.function.__name__, []
    if f"{path.parent.name}/{path.stem}" in WIRE_SUITES:
        again += ["abrupt"] if name in IN_ONE_TURN else ["abrupt", "plugin"]
    if path.is_relative_to(SESSIONS) and name not in NOT_AGAIN:
        again.append("tiny" if name in NOT_COMPACTED else "compacted")
    if again:
        plain = pytest.param("plain", id=pytest.HIDDEN_PARAM)
        others = [pytest.param(one, marks=pytest.mark.campaign) for one in again]
        metafunc.parametrize("variant", [plain, *others], indirect=True)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """A test that is given each store in turn runs again on SQLite only."""

    def is_on_another_store(item):
        params = item.callspec.params if hasattr(item, "callspec") else {}
        store = params.get("disk") or params.get("broker") or "sqlite"
        return params.get("variant") in ON_SQLITE and store != "sqlite"

    items[:] = [item for item in items if not is_on_another_store(item)]


@pytest.fixture(autouse=True)
def variant(request, monkeypatch):
    name = getattr(request, "param", "plain")
    monkeypatch.setattr(Variant, "is_abrupt", name in {"abrupt", "plugin"})
    monkeypatch.setattr(Variant, "has_plugin", name == "plugin")
    if name in ON_SQLITE:
        Variant.use_sqlite(monkeypatch, compacts=name == "compacted")


@pytest.fixture
async def broker() -> AsyncIterator[Broker]:
    """A broker over the store in memory, unless the variant is on SQLite."""
    async with running() as broker:
        yield broker


@pytest.fixture(params=["lmdb", "sqlite"])
def disk(request: pytest.FixtureRequest) -> Iterator[Backend]:
    """A database on disk."""
    with scratch() as path:
        yield OnDisk(request.param, path)


@pytest.fixture
async def durable_broker(disk: Backend) -> AsyncIterator[Broker]:
    """A broker over a database on disk."""
    async with running(disk) as broker:
        yield broker
