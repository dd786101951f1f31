"""Fixtures of the broker's tests."""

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
    "test_messages_that_arrive_together_share_commits",
    "test_a_message_published_while_a_subscribe_is_saved_comes_once",
    "test_retained_messages_come_after_what_was_published_before_the_subscribe",
}
"""These need steps to share one loop iteration, so they do not run with the slow plugin."""

SESSIONS = Path(__file__).with_name("sessions")
"""Campaigns run these again on SQLite with tiny limits, and with a compaction in each commit."""
NOT_COMPACTED = {
    "test_0x83_a_position_whose_messages_are_gone_is_refused",
    "test_pruning_during_a_read_disconnects_the_follower_with_410",
    "test_after_the_grace_period_the_backlog_is_a_recorded_loss",
    "test_forget_deletes_an_offline_session_and_its_backlog",
    "test_offline_members_do_not_keep_delivered_messages_in_the_history",
    "test_acknowledged_messages_are_pruned_while_all_members_are_offline",
}
"""These look at what the broker's own compaction deletes, so they only get the tiny limits."""
NOT_AGAIN = {
    # they damage or replace the store in memory
    "test_a_group_with_a_position_beyond_the_head_is_reset",
    "test_on_generation_change_reset_resets_a_group_after_a_restore",
    "test_a_group_resumes_after_a_restore_and_adopts_the_new_generation",
    "test_a_group_whose_record_is_missing_is_reset",
    "test_connack_reports_an_unchecked_resume_until_the_client_has_read_it",
    "test_a_restored_packet_id_does_not_make_a_new_message_a_duplicate",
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
