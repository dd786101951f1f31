"""Pending events and receipts survive ``forget``, a migration, an upgrade and a repair.

A receipt tells a backend whether a command was delivered or dropped. If receipts may be missing,
the backend gets a ``gap`` event instead. ``listen`` subscribes a backend to events. ``send``
publishes one command for each given id. ``heard`` returns the backend's new events. ``receipts``
returns new receipts as (subscriber, command id, outcome).
"""

import asyncio
import json

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from storage.api import Batch, Discard
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from tests.broker_ext.events.backend import (
    OPTIONS,
    assert_nothing_is_left,
    heard,
    listen,
    receipts,
    send,
)
from tests.storage.engine.raw import Files
from tests.support.mqtt import running
from tests.support.retention import run_retention

pytestmark = pytest.mark.thorough


async def command(*arguments):
    result = await asyncio.to_thread(CliRunner().invoke, app, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.parametrize("kind", ["sqlite", "lmdb"])
async def test_unpublished_events_and_receipts_survive_a_migration(tmp_path, kind):
    old, new = tmp_path / "old", tmp_path / "new"
    async with running(Files(kind, old), **OPTIONS) as broker:
        await listen(broker)
        device = await broker.subscriber(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"sent")
        await device.cut()
        await send(broker, b"cmd/dev", b"queued")
    await command("forget", "dev", "--data", old)
    # The backend's session, and the empty record with the notice for "dev".
    assert '"sessions": 2' in json.dumps(
        json.loads(await command("check", "--json", "--data", old))
    )
    other = "lmdb" if kind == "sqlite" else "sqlite"
    await command("migrate", "--data", old, "--from", kind, "--to", other, "--to-data", new)
    async with running(Files(other, new), **OPTIONS) as broker:
        await broker.restart()
        events = await heard(broker, "reset", "dropped", "gap")
        ends = [event.get("id", event["event"]) for event in events]
        # A migration starts a new generation, as a restore does, and that causes the gap.
        assert ends == ["gap", "reset", b"sent", b"queued"]
        await assert_nothing_is_left(broker)


@pytest.mark.parametrize(
    ("topic", "expected"), [(b"cmd/dev", [(None, "gap", "upgrade")]), (b"no/receipts", [])]
)
async def test_a_backlog_deleted_by_an_earlier_release_gets_a_gap_event_instead_of_receipts(
    files, topic, expected
):
    """In a rolling upgrade, a cluster's owner deletes a session, and then fails.

    That owner runs an earlier release. Its successor cannot tell which of the session's receipts
    were published, and so publishes one ``gap`` event.
    """
    async with running(files, **OPTIONS) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", topic)
        await send(broker, topic, b"queued")
        record = (await broker.store.snapshot(b"dev")).consumer
        last_batch = Batch([], [Discard(record.id, record.incarnation)], broker.clock.now_ms())
        last_batch.older_format = 16  # the store format of release 0.5.0
        applied = asyncio.get_running_loop().create_future()
        broker.store.submit(last_batch, applied.set_result)
        await applied
        await broker.crash_and_restart()
        assert await receipts(broker) == expected
        await broker.restart()
        assert await receipts(broker) == []
        await assert_nothing_is_left(broker)


async def test_a_repair_repeats_no_receipt_of_an_expired_message_that_stays(tmp_path):
    files, options = Files("sqlite", tmp_path / "data"), OPTIONS | {"retain_for_s": 3600.0}
    async with running(files, **options) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"1", expiry=5)
        broker.clock.advance(ms=6000)
        await run_retention(broker.core)
        assert await receipts(broker) == [("dev", b"1", "expired")]
    files.alter(lambda txn: txn.put(Space.RETAINED, b"t", b"damaged"))
    _, repaired, _ = repair(tmp_path / "data", keep_in=tmp_path / "kept")
    assert repaired is not None
    async with running(files, **options) as broker:
        broker.clock.advance(ms=6000)
        await run_retention(broker.core)
        assert await receipts(broker) == []
