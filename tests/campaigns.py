"""A pytest plugin that keeps plain ``pytest`` short, by marking slow tests as campaigns.

Campaigns that only repeat another test, with LMDB or with other parameters, are also marked
``nightly``, as are those of MANY_SERVERS. That keeps ``.ci/run`` short.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from zlib import crc32

import pytest

LEFT_OUT = "not campaign"
"""The marker expression of plain ``pytest``."""

DATABASES = Path(__file__).parent / "storage" / "disk"
"""The tests of the code that differs between SQLite and LMDB."""

SLOW_FOLDERS = (
    "interop/",
    "tests/broker_ext/cluster/",
    "tests/broker_ext/mosquitto/",
    "tests/broker_ext/shards/",
    "tests/broker_ext/sinks/",
)
"""In a run of the whole project, these tests count as campaigns, except for the MAIN_PATHS.
Naming a folder runs its tests as usual."""

MAIN_PATHS = (
    "interop/test_commander.py::test_the_async_commander_awaits_many_outcomes",
    "interop/test_commander.py::test_the_programs_of_the_manual",
    "interop/test_followers.py::test_a_follower_reads_a_backlog",
    "interop/test_followers.py::test_an_asyncio_follower_raises_409",
    "interop/test_options_page.py",
    "interop/test_paho.py",
    "tests/broker_ext/cluster/test_events.py::test_a_failover",
    "tests/broker_ext/cluster/test_stream.py::test_a_message_larger_than_the_nats_size_limit",
    "tests/broker_ext/mosquitto/test_import.py::test_clients_resume_from_a_real_database",
    "tests/broker_ext/shards/test_messages.py::test_a_shard_that_was_down_catches_up",
    "tests/broker_ext/shards/test_messages.py::test_an_acknowledged_message_survives_a_crash",
    "tests/broker_ext/shards/test_messages.py::test_subscribers_of_all_shards_see_one_order",
    "tests/broker_ext/sinks/test_bridge.py::test_messages_arrive_in_order",
    "tests/broker_ext/sinks/test_sinks.py::test_during_an_outage_the_backlog_stays",
    "tests/broker_ext/sinks/test_sinks.py::test_matching_messages_are_delivered_once",
    "tests/broker_ext/sinks/test_sinks.py::test_retries_follow_the_schedule",
    "tests/broker_ext/sinks/test_webhook.py",
)
"""The tests of the SLOW_FOLDERS that plain ``pytest`` runs. Each entry is a prefix of test ids."""

SAMPLED = (
    "tests/broker_ext/access/test_handshakes.py",
    "tests/broker_ext/bridges/test_retained.py",
    "tests/broker_ext/bridges/test_two_brokers.py",
    "tests/broker_ext/events/test_receipts.py",
    "tests/broker_ext/listeners/test_transports.py",
    "tests/broker_ext/sessions/groups/test_shared.py",
    "tests/broker_ext/sessions/test_exactly_once.py",
    "tests/broker_ext/sessions/test_interrupted_exchanges.py",
    "tests/broker_ext/sinks/test_bridge.py",
    "tests/broker_ext/test_restarts.py",
    "tests/releases/test_stores.py::test_clients_resume",
    "tests/resume/test_limits.py",
    "tests/resume/test_progress.py",
    "tests/storage/conformance/test_fences.py",
    "tests/storage/conformance/test_names.py",
    "tests/storage/conformance/test_outbox_claims.py",
    "tests/storage/conformance/test_pending_messages.py",
    "tests/storage/engine/test_check.py",
    "tests/storage/engine/test_fleet.py",
    "tests/storage/engine/test_refusals.py",
    "tests/storage/engine/test_shared_scans.py",
    "tests/storage/log/test_replica.py",
    "tests/storage/maintenance/test_repair.py",
    "tests/storage/maintenance/test_transfer.py",
)
"""Prefixes of tests that repeat a costly scenario with many parameters. In a run of the whole
project, all but a fixed sample of each test's cases count as campaigns."""

MANY_SERVERS = (
    "interop/test_hosts.py",
    "tests/broker_ext/cluster/test_backup.py",
    "tests/broker_ext/cluster/test_campaign.py",
    "tests/broker_ext/cluster/test_failover.py",
    "tests/broker_ext/cluster/test_nodes.py",
    "tests/broker_ext/shards/test_host_maintenance.py",
    "tests/broker_ext/shards/test_hosts.py",
    "tests/broker_ext/shards/test_split_served.py",
)
"""The costliest campaigns of clusters and shards, which start many processes. They are nightly."""

NEVER_NIGHTLY = ("tests/crash/", "tests/releases/")
"""Kills and the stores of earlier releases are checked before each merge, with every database."""

SAMPLE_ONE_IN = 5
SAMPLE_MIN = 2


def _runs_whole_project(config):
    return config.args_source == config.ArgsSource.TESTPATHS


def pytest_ignore_collect(collection_path, config):
    """In plain ``pytest``, do not import the modules of the SLOW_FOLDERS without a main path."""
    if _runs_whole_project(config) and config.option.markexpr == LEFT_OUT:
        name = collection_path.relative_to(config.rootpath).as_posix()
        if name.startswith(SLOW_FOLDERS) and not any(test.startswith(name) for test in MAIN_PATHS):
            return True
    return None


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Mark the SLOW_FOLDERS, the dashboard in Chromium, and repetitions."""
    if _runs_whole_project(config):
        for item in items:
            if item.nodeid.startswith(SLOW_FOLDERS) and not item.nodeid.startswith(MAIN_PATHS):
                item.add_marker(pytest.mark.campaign)
    collected = {(item.parent, item.name) for item in items}
    for item in items:
        function, bracket, parameters = item.name.partition("[")
        on_sqlite = function + bracket + parameters.replace("lmdb", "sqlite")
        is_repeated = on_sqlite != item.name and (item.parent, on_sqlite) in collected
        if item.nodeid.startswith(MANY_SERVERS):
            item.add_marker(pytest.mark.nightly)
        if "chromium" in item.fixturenames:
            item.add_marker(pytest.mark.campaign)
        if is_repeated and item.path.parent != DATABASES:
            _mark_repetition(item)
    if _runs_whole_project(config):
        for item in _outside_the_sample(items):
            _mark_repetition(item)


def _mark_repetition(item):
    item.add_marker(pytest.mark.campaign)
    if not item.nodeid.startswith(NEVER_NIGHTLY):
        item.add_marker(pytest.mark.nightly)


def _outside_the_sample(items):
    cases_by_test = defaultdict(list)
    for item in items:
        if item.nodeid.startswith(SAMPLED) and not item.get_closest_marker("campaign"):
            cases_by_test[item.parent, item.originalname].append(item)
    for cases in cases_by_test.values():
        # Taking each fifth case could give all chosen cases the same value of a parameter.
        cases.sort(key=lambda item: crc32(item.name.encode()))
        yield from cases[max(SAMPLE_MIN, len(cases) // SAMPLE_ONE_IN) :]
