"""A program's disk is rolled back to a snapshot, with and without ``witness_file``."""

from types import SimpleNamespace

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.health import Health
from broker_ext.admin.overview import history
from broker_ext.config.settings import read_settings
from tests.broker_ext.admin.steps import samples
from tests.support.snapshots import Snapshot
from tests.support.waiting import until


@pytest.mark.parametrize("has_witness", [False, True])
async def test_new_readings_get_new_ids_and_a_witness_tells_the_handler(tmp_path, has_witness):
    options = {"witness_file": str(tmp_path / "witness")} if has_witness else {}
    broker = DurableBroker(tmp_path / "data", bind="127.0.0.1:0", **options)
    rows, losses = {}, []

    @broker.handler("readings", "sensors/#", on_loss=losses.append)
    async def store(message):
        rows.setdefault(message.id, message.payload)

    async def run(reading):
        async with broker:
            await broker.publish("sensors/a", reading)
            await until(lambda: reading in rows.values())

    await run(b"1")
    snapshot = Snapshot(tmp_path / "data")
    await run(b"2")
    snapshot.roll_back()
    await run(b"3")
    assert list(rows.values()) == [b"1", b"2", b"3"]
    assert [loss.code for loss in losses] == ([409] if has_witness else [])


async def test_a_stored_qos0_message_keeps_its_id_through_a_rollback(tmp_path):
    calls = []

    async def run(reading, *, has_handler=True):
        broker = DurableBroker(tmp_path, bind="127.0.0.1:0")
        if has_handler:

            @broker.handler("readings", "sensors/#")
            async def store(message):
                calls.append((message.id, message.payload))

        async with broker:
            await broker.publish("sensors/a", reading, qos=0)
            await until(lambda: not has_handler or reading in dict(calls).values())

    await run(b"1")
    await run(b"2", has_handler=False)
    snapshot = Snapshot(tmp_path)
    for stored, live in ((b"3", b"4"), (b"5", b"6")):
        await run(stored, has_handler=False)
        await run(live)
        snapshot.roll_back()
    assert b"".join(payload for _, payload in calls) == b"1234256"
    assert b"".join(dict(calls).values()) == b"123456"


@pytest.mark.parametrize(
    ("name", "trouble"),
    [("witness", "file system of the store"), ("unmounted/witness", "cannot be read or written")],
)
async def test_operators_see_a_witness_that_protects_nothing(tmp_path, name, trouble):
    broker = DurableBroker(tmp_path / "data", bind="127.0.0.1:0", witness_file=str(tmp_path / name))
    async with broker:
        core = broker.plugin.broker
        is_ready, report = await Health(core, tmp_path, lambda: True).ready()
        (check,) = (one for one in report["checks"] if one["name"] == "witness")
        assert (is_ready, check["state"]) == (True, "warning")
        assert trouble in check["reason"]
        assert (await history(core))["witness_trouble"] == check["reason"]
        assert (await samples(SimpleNamespace(core=core)))["witness_failing",] == 1


@pytest.mark.parametrize("option", ["cluster", "shards"])
def test_a_witness_is_for_a_single_broker(option):
    with pytest.raises(ValueError, match="witness_file cannot be used"):
        read_settings({"witness_file": "witness", option: {"servers": ["nats://127.0.0.1"]}})
