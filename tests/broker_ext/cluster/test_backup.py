"""`backup` on a node succeeds only if the copy has every acknowledged message."""

import asyncio
from signal import SIGKILL

import pytest

from broker_ext.cli.backup_proof import LogEnd
from storage.encryption.keys import add_key
from storage.maintenance.backup import Manifest, Summary
from storage.rows.meta import FORMAT, Identity
from tests.broker_ext.cluster.hosts import start
from tests.broker_ext.cluster.steps import PAYLOADS, fails_with, queue_messages
from tests.broker_ext.shards.stores import command

pytestmark = [pytest.mark.nightly, pytest.mark.thorough]

STOPPED = LogEnd(None, "the node is stopped")


@pytest.mark.parametrize(
    ("end", "boot", "record", "is_complete"),
    [
        (LogEnd(7), 1, 7, True),
        (LogEnd(7), 1, 8, True),
        (LogEnd(7), 1, 6, False),
        (STOPPED, 1, 7, False),
        pytest.param(STOPPED, 0, 0, False, id="a replica before its first snapshot"),
        pytest.param(STOPPED, 1, 0, True, id="a broker without a cluster"),
    ],
)
def test_a_replica_is_complete_only_with_the_last_record(end, boot, record, is_complete):
    copy = Summary(FORMAT, Identity("0" * 32, "0" * 32, boot), 0, 0, record)
    assert (not end.why_incomplete(copy)) == is_complete


@pytest.mark.campaign
async def test_backup_succeeds_on_running_nodes_and_fails_on_stopped_or_isolated_nodes(
    trio, tmp_path
):
    a, b, c = trio
    await start(a, b, c)
    await c.stop()
    await queue_messages(a)
    for host in (b, a):
        await command("backup", "--data", host.data, tmp_path / host.name)
        assert Manifest.read(tmp_path / host.name).head == len(PAYLOADS)

    said = await command("backup", "--data", c.data, tmp_path / "stopped", code=1)
    assert "this node is not running" in said
    assert "for a complete backup" in said
    await command("restore", tmp_path / "stopped", "--data", tmp_path / "restored")
    await command("backup", "--data", tmp_path / "restored", tmp_path / "no replica any more")

    await asyncio.gather(b.stop(SIGKILL, "nats"), c.stop(SIGKILL, "nats"))
    said = await command("backup", "--data", a.data, tmp_path / "cut off", code=1)
    assert "may lack acknowledged messages" in said


@pytest.mark.campaign
async def test_a_backup_fails_on_a_standby_that_cannot_apply_the_log(trio, tmp_path):
    a, b, _ = trio
    add_key(a.folder / "keys", "first")
    (b.folder / "keys").touch(0o600)
    (b.folder / "keys").write_bytes((a.folder / "keys").read_bytes())
    for host in (a, b):
        with host.config() as (_, options):
            options["seal_key_file"] = "keys"
    await start(a, b)
    add_key(a.folder / "keys", "second")
    await a.ask("rekey")
    await queue_messages(a)
    await fails_with(b, "the replica waits")
    said = await command("backup", "--data", b.data, tmp_path / "lagging", code=1)
    assert "has not caught up" in said
    assert "the replica waits" in said
