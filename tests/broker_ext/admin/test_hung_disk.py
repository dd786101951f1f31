"""``health``, the log, the metrics and ``history`` show a commit that neither fails nor ends."""

import asyncio
import shutil
import threading

from broker_ext.admin.health import Health
from broker_ext.admin.operations import Operations
from broker_ext.admin.overview import history
from broker_ext.admin.updates import Updates
from storage.api.errors import StoreUnavailable
from storage.commit import duration
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.steps import samples
from tests.support.mqtt import running
from tests.support.waiting import until


async def test_a_hanging_commit_is_a_warning_and_a_slow_commit_is_not(broker, tmp_path):
    async def store_check(after_ms):
        broker.clock.advance(ms=after_ms)
        is_ready, report = await Health(broker.core, tmp_path, lambda: True).ready()
        assert is_ready
        (check,) = (one for one in report["checks"] if one["name"] == "store")
        return check["state"], check["reason"]

    await broker.offline_session(b"device", b"cmd")
    await broker.settled()
    commit = broker.store.hang_submit()
    broker.core.router.publish(b"cmd", b"1", 1)
    await commit.reached.wait()
    assert await store_check(after_ms=3000) == ("ok", "the store writes")
    state, reason = await store_check(after_ms=37_000)
    assert (state, "40 s" in reason) == ("warning", True)
    commit.release()
    await broker.settled()
    assert await store_check(after_ms=60_000) == ("ok", "the store writes")


async def test_a_hanging_commit_is_logged_once_and_measured(monkeypatch, caplog):
    async with running() as broker:

        async def reported():
            found = await history(broker.core)
            seconds = (await samples(broker))["store_commit_running_seconds",]
            return round(seconds), found["commit_hangs_s"]

        await broker.offline_session(b"device", b"cmd")
        await broker.settled()
        monkeypatch.setattr(duration, "HANGING_S", 0.01)
        monkeypatch.setattr("broker_ext.retention.urgent_sessions.INDEX_S_MAX", 0.01)
        commit = broker.store.hang_submit()
        broker.core.router.publish(b"cmd", b"1", 1)
        await commit.reached.wait()
        broker.clock.advance(ms=40_000)
        await until(lambda: "a commit has not finished for 0.01 s" in caplog.text)
        assert await reported() == (40, 40)
        monkeypatch.undo()
        commit.release()
        await broker.settled()
        assert await reported() == (0, 0)
    assert caplog.text.count("a commit has not finished") == 1
    assert caplog.text.count("the commit has finished after 40 s") == 1


async def test_a_disk_that_does_not_answer_blocks_one_thread_and_no_check(
    broker, tmp_path, monkeypatch
):
    calls, released = [], threading.Event()

    def hang(path):
        calls.append(path)
        released.wait()
        raise OSError

    monkeypatch.setattr(shutil, "disk_usage", hang)
    monkeypatch.setattr("broker_ext.admin.health.DISK_TIMEOUT_S", 0.01)
    health = Health(broker.core, tmp_path, lambda: True)
    try:
        for _ in range(3):
            _, report = await health.ready()
            assert [one["name"] for one in report["checks"] if one["state"] != "ok"] == ["disk"]
        assert await until(lambda: calls) == [tmp_path]
    finally:
        released.set()
        await health.stop()


async def test_a_stop_ends_the_query_of_a_disk_that_does_not_answer(broker, tmp_path, monkeypatch):
    queries = []

    async def hang(_health):
        queries.append(asyncio.current_task())
        await asyncio.Event().wait()

    monkeypatch.setattr(Health, "_disk", hang)
    monkeypatch.setattr("broker_ext.admin.health.DISK_TIMEOUT_S", 0.01)
    async with controlled(broker, tmp_path):
        await command(tmp_path, "health")
    assert [query.cancelled() for query in queries] == [True]


async def test_problems_works_while_the_checks_cannot_read_the_store(broker, tmp_path, monkeypatch):
    async def fail():
        raise StoreUnavailable("disk I/O error")

    monkeypatch.setattr(broker.store, "log", fail)
    async with controlled(broker, tmp_path):
        ended = await command(tmp_path, "problems")
    monkeypatch.undo()
    assert (ended.exit_code, "the checks do not answer" in ended.output) == (0, True)


async def test_a_dashboard_does_not_open_with_the_last_visits_state(broker, tmp_path, monkeypatch):
    async def store_state():
        checks = (await anext(updates.stream()))["checks"]
        return next(one["state"] for one in checks if one["name"] == "store")

    monkeypatch.setattr("broker_ext.admin.updates.QUERY_TIMEOUT_S", 20)
    updates = Updates(Operations(broker.core), Health(broker.core, tmp_path, lambda: True))
    assert await store_state() == "ok"
    broker.core.committer.failing_since = 0.0
    assert await store_state() == "failing"
    broker.core.committer.failing_since = None
    await updates.stop()
