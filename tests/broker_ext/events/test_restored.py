"""Receipts after a restore.

A message that is queued in a backup may have been delivered after the backup was made. If the
message is dropped later, its receipt says ``in_flight``: the device may have received it.
``listen`` subscribes a backend to events. ``send`` publishes one command for each given id.
``heard`` returns the backend's new events.
"""

import pytest

from tests.broker_ext.events.backend import OPTIONS, heard, listen, send
from tests.storage.harness import BACKENDS
from tests.support.mqtt import running


@pytest.mark.thorough
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("at_backup", [OPTIONS, {}])
async def test_the_receipt_of_a_message_from_a_backup_says_in_flight(tmp_path, restarts, at_backup):
    async with running(BACKENDS["sqlite"](tmp_path), **at_backup) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/dev")
        await send(broker, b"cmd/dev", b"old")
        await broker.stop()
        broker.backend.back_up()
        await broker.start()
        assert await (await broker.connect(b"dev")).payloads(1) == [b"old"]
        await broker.stop()
        broker.backend.restore()
        await broker.start(**OPTIONS)
        await send(broker, b"cmd/dev", b"new")
        if restarts:
            await broker.crash_and_restart()
        assert await broker.core.forget(b"dev")
        dropped = await heard(broker, "dropped")
        assert [(one["id"], one["in_flight"]) for one in dropped] == [
            (b"old", True),
            (b"new", False),
        ]
