"""The log and `health` report damage, other clients are served, and a repair hides no loss."""

from contextlib import asynccontextmanager

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.operations import Caller, Operations
from broker_ext.admin.trace import trace
from broker_ext.retention.compaction import DAMAGE_RETRY_S, DELETION_PAUSED
from broker_ext.wire import Property
from storage.api import Acquire, Prune
from storage.api.errors import DAMAGE_FOUND, EntryDamaged, PageDamaged
from storage.maintenance.backup import back_up
from storage.maintenance.files import database_file
from storage.maintenance.repair import repair
from storage.rows.meta import read_counters
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.events.backend import OPTIONS, heard, listen, send
from tests.storage.harness import OnDisk
from tests.support.mqtt import running
from tests.support.retention import run_retention

pytestmark = pytest.mark.thorough

HOUR = {"retain_for_s": 3600, "history_filters": ("sensors/#",)}
READINGS = [b"%0900d" % number for number in range(1, 41)]


def zero_the_page_of(payload, data):
    with database_file(data, "sqlite").open("r+b") as file:
        file.seek(file.read().rindex(payload) // 4096 * 4096)
        file.write(bytes(4096))


@asynccontextmanager
async def damaged(path, reading=20, **limits):
    """Yield a broker whose readings are due, one of them in a zeroed page. Repair it afterwards."""
    async with running(OnDisk("sqlite", path), **HOUR, **limits) as broker:
        await broker.offline_session(b"sleeper", b"commands")
        sensor = await broker.connect(b"sensor", clean=True)
        for payload in READINGS:
            await sensor.deliver(b"sensors/1", payload)
        await sensor.deliver(b"commands", b"open")
        broker.clock.advance(ms=10_000)
        await run_retention(broker.core)
        data = broker.store.inner.directory
        await broker.stop()
        zero_the_page_of(READINGS[reading], data)
        await broker.start()
        broker.clock.advance(ms=3_600_000)
        yield broker
        await broker.stop()
        _, done, _ = repair(data, keep_in=data / "damaged")
        assert not done.resets
        await broker.start()
        await run_retention(broker.core)
        assert not await warns(broker)
        assert (await broker.store.log()).floor >= len(READINGS)


async def warns(broker, text=DELETION_PAUSED):
    is_ready, report = await Health(broker.core, broker.store.inner.directory, lambda: True).ready()
    assert is_ready
    warnings = (one["reason"] for one in report["checks"] if one["state"] == "warning")
    return any(text in reason for reason in warnings)


@pytest.mark.main_path
@pytest.mark.parametrize("reading", [0, 20], ids=["the oldest page", "a later page"])
async def test_clients_are_served_and_new_messages_are_indexed(tmp_path, caplog, reading):
    async with damaged(tmp_path, reading) as broker:
        for _ in range(3):
            broker.clock.advance(ms=int(DAMAGE_RETRY_S * 1000))
            await run_retention(broker.core)
            await (await broker.connect()).deliver(b"commands", b"close")
        await broker.core.retention.compaction.run(indexes_all=True)
        counters = await broker.store.inner._read(read_counters)
        assert counters.indexed == counters.head
        assert await (await broker.connect(b"sleeper")).payloads(4) == [b"open", *[b"close"] * 3]
        assert await warns(broker)
        assert caplog.text.count("check --repair") == 1
        assert "cannot write" not in caplog.text


async def test_a_write_that_shares_its_commit_with_the_deletion_succeeds(tmp_path):
    async with damaged(tmp_path) as broker:
        committer, now_ms = broker.core.committer, broker.clock.now_ms()
        deletion = committer.begin(Prune(0, now_ms, 100))
        acquired = await committer.apply(Acquire(b"device", bytes(range(16)), b"", now_ms))
        assert acquired.snapshot.consumer.client_id == b"device"
        with pytest.raises(PageDamaged):
            await deletion


async def test_a_limit_of_the_history_neither_resets_nor_pauses_in_vain(tmp_path):
    async with damaged(tmp_path, max_messages=50) as broker:
        backend = await broker.connect()
        for _ in range(20):
            await backend.deliver(b"commands", b"close")
            await run_retention(broker.core)
        assert (await broker.store.log()).messages > 50
        assert await (await broker.connect(b"sleeper")).payloads(21) == [b"open", *[b"close"] * 20]


async def test_a_failing_backup_names_the_repair(tmp_path):
    async with damaged(tmp_path) as broker:
        with pytest.raises(PageDamaged, match="check --repair"):
            back_up(broker.store.inner.directory, tmp_path / "backup", now_ms=0)


async def test_deletion_continues_after_a_temporary_read_error(tmp_path, monkeypatch):
    def fail(_):
        raise PageDamaged("a bad cable")

    async with running(OnDisk("sqlite", tmp_path), **HOUR) as broker:
        await (await broker.connect()).deliver(b"sensors/1", b"21.5")
        with monkeypatch.context() as patch:
            patch.setattr("storage.engine.deletion.compaction._Pruning.sweep", fail)
            await run_retention(broker.core)
        assert await warns(broker)
        broker.clock.advance(ms=3_700_000)
        await run_retention(broker.core)
        assert (await broker.history(), await warns(broker)) == ([], False)


@pytest.mark.promise("P21")
@pytest.mark.parametrize("policy", ["reset", "skip"])
async def test_a_client_that_needed_the_page_gets_a_410_after_the_repair(tmp_path, policy):
    async with running(
        OnDisk("sqlite", tmp_path), on_history_pruned=policy, max_messages=99
    ) as broker:
        await broker.offline_session(b"backend", b"sensors/#")
        sensor = await broker.connect(clean=True)
        for payload in READINGS:
            await sensor.deliver(b"sensors/1", payload)
        await broker.core.retention.compaction.run(indexes_all=True)
        data = broker.store.inner.directory
        await broker.stop()
        zero_the_page_of(READINGS[20], data)
        repair(data, keep_in=data / "damaged")
        await broker.start()
        intact = await broker.history()
        backend = await broker.connect(b"backend", version=5)
        assert "410" in str(backend.connack.properties.get(Property.REASON_STRING))
        assert backend.connack.session_present == (policy == "skip")
        if policy == "skip":
            assert await backend.payloads(len(intact)) == intact


async def test_a_command_that_needs_the_page_names_the_repair(tmp_path):
    async with damaged(tmp_path) as broker:
        caller = Caller("operator", may_write=True)
        status, answer = await Operations(broker.core).answer("trace", b'{"offset": 21}', caller)
        assert status == 503
        assert "check --repair" in str(answer)


def flip_a_bit_of(payload, data):
    file = database_file(data, "sqlite")
    file.write_bytes(file.read_bytes().replace(payload, b"1" + payload[1:]))


async def stop_with_damaged_backlog(broker, damage, topic_filter=b"sensors/#"):
    """Damage message 21, which `backend` needs and `sleeper` does not. Return the directory."""
    await broker.offline_session(b"backend", topic_filter)
    await broker.offline_session(b"sleeper", b"commands")
    sensor = await broker.connect(clean=True)
    for payload in READINGS:
        await sensor.deliver(b"sensors/1", payload)
    await broker.core.retention.compaction.run(indexes_all=True)
    data = broker.store.inner.directory
    await broker.stop()
    damage(READINGS[20], data)
    return data


@pytest.mark.parametrize("damage", [zero_the_page_of, flip_a_bit_of])
@pytest.mark.parametrize("policy", ["reset", "skip"])
async def test_the_start_after_a_repair_reports_offline_sessions_once(tmp_path, policy, damage):
    disk = OnDisk("sqlite", tmp_path)
    async with running(disk, on_history_pruned=policy, max_age_s=3600) as broker:
        data = await stop_with_damaged_backlog(broker, damage)
        _, done, _ = repair(data, keep_in=data / "damaged")
        assert done.lost_entries >= 1
        for resets in ({"history-pruned": 1} if policy == "reset" else {}, {}):
            await broker.start()
            await run_retention(broker.core)
            assert broker.core.metrics.resets == resets
            losses = [(one.client_id, one.reason) for one in broker.core.losses.recent]
            assert losses == [(b"backend", "history-pruned")]
            for offset, outcome in (21, "lost"), (40, "lost" if policy == "reset" else "waits"):
                traced = await trace(broker.core, topic="sensors/1", offset=offset)
                assert traced["counts"] == {outcome: 1}
            await broker.stop()
        await broker.start()
        assert (await broker.connect(b"sleeper")).connack.session_present


async def test_a_repair_names_a_group_which_then_continues(tmp_path):
    async with running(OnDisk("sqlite", tmp_path)) as broker:
        data = await stop_with_damaged_backlog(broker, flip_a_bit_of, b"$share/g/sensors/#")
        _, done, _ = repair(data, keep_in=data / "damaged")
        assert done.resets.keys() == {"$share/g/sensors/#"}
        await broker.start()
        await run_retention(broker.core)
        assert (
            await (await broker.connect(b"backend")).payloads(39) == READINGS[:20] + READINGS[21:]
        )
        assert (await trace(broker.core, topic="sensors/1", offset=21))["counts"] == {"lost": 1}


@pytest.mark.parametrize("damage", [zero_the_page_of, flip_a_bit_of])
async def test_health_and_the_log_name_the_repair_after_a_failed_read(tmp_path, caplog, damage):
    async with running(OnDisk("sqlite", tmp_path)) as broker:
        data = await stop_with_damaged_backlog(broker, damage)
        await broker.start()
        assert not await warns(broker, DAMAGE_FOUND)
        for _ in range(2):
            with pytest.raises((PageDamaged, EntryDamaged)):
                await broker.store.read(20, lambda _: 1, entries_max=99, bytes_max=1 << 20)
        assert await warns(broker, DAMAGE_FOUND)
        assert caplog.text.count(DAMAGE_FOUND) == 1
        await broker.stop()
        repair(data, keep_in=data / "damaged")
        await broker.start()
        await run_retention(broker.core)
        assert not await warns(broker, DAMAGE_FOUND)


async def test_the_reset_event_and_receipts_do_not_wait_for_the_device(tmp_path):
    async with running(OnDisk("sqlite", tmp_path), **OPTIONS) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"before")
        await (await broker.connect(clean=True)).deliver(b"cmd/dev", READINGS[0])
        await send(broker, b"cmd/dev", b"after")
        data = broker.store.inner.directory
        await broker.stop()
        flip_a_bit_of(READINGS[0], data)
        repair(data, keep_in=data / "damaged")
        await broker.start()
        await run_retention(broker.core)
        events = await heard(broker, "reset", "dropped", "delivered")
        assert [(one["event"], one.get("id")) for one in events] == [
            ("reset", None),
            ("dropped", b"before"),
            ("dropped", b"after"),
        ]


async def test_a_failed_backup_says_how_to_copy_the_damaged_store(tmp_path):
    async with damaged(tmp_path) as broker:
        arguments = (broker.store.inner.directory, "backup", str(tmp_path / "backup"))
        failed = await command(*arguments)
        assert (failed.exit_code, "`backup --no-check`" in failed.stderr) == (1, True)
        assert (await command(*arguments, "--no-check")).exit_code == 0
