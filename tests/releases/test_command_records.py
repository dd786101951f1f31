"""The commands that 3.2.0 has stored open in this release."""

import pytest

from broker_ext import CommandConflict
from storage.api import PutState
from tests.broker_ext.commands.steps import after, found, send, status
from tests.support.mqtt import running

STATES = {
    "00636f6d6d616e640023a4cc94d65d97626daeb0825b4df2e03b": (
        "9fa6717565756564c40461776179c408636d642f61776179c400c40f64a166f6a2674604c8038f51abe6"
        "1d9800c408636d642f61776179c4046f70656e0100c40000c40909000671756575656403c410a4cc94d6"
        "5d97626daeb0825b4df2e03bcf000000e8d4a51000cf000000e8d4dbfe80d92062363038373965623062"
        "36323437386562356563623161636661313732623030a770656e64696e67a6717565756564c2c0"
    ),
    "00636f6d6d616e640023aa8852b140c8383c29a8ab0a6b6dccac": (
        "9fa473656e74c404646f6f72c408636d642f646f6f72c400c40f4bbb6b03e3fb40d6d4f34f8bb0e5c6c0"
        "02c410aa8852b140c8383c29a8ab0a6b6dccaccf000000e8d4a51000cf000000e8d4dbfe80a0a770656e"
        "64696e67a473656e74c3c0"
    ),
    "00636f6d6d616e64732d6279746573": ("ccec"),
    "00636f6d6d616e64732d736563726574": (
        "c4205d588ecc6912074cdea4e3ff653787dd9de49a3dae2e9d8e787e5eecaa6d7f75"
    ),
    "fe63f377b7f0f6fb362b4619e161cf44bfe5": (
        "9fa4646f6e65c404646f6f72c408636d642f646f6f72c406722f646f6e65c40f2d676c4b77de20dcbf4a"
        "69a81dde7bc000c400cf000000e8d4a51000cf000000e8d4dbfe80a0a964656c697665726564a0c2c402"
        "6f6b"
    ),
    "fe747fffff172b240180f377b7f0f6fb362b4619e161cf44bfe5": ("ccec"),
}


async def test_the_states_of_commands_are_read():
    async with running() as broker:
        for key, packed in STATES.items():
            await broker.core.committer.apply(PutState(bytes.fromhex(key), bytes.fromhex(packed)))
        await broker.restart()
        assert (await found(broker, "done")).reply == b"ok"
        assert await status(broker, "sent") == "pending (sent)"
        assert await status(broker, "queued") == "unknown (restored)"  # of another generation
        await send(broker, "done", "open", response_topic="r/done")
        with pytest.raises(CommandConflict):
            await send(broker, "sent", "shut")
        await after(broker, 25 * 3600)
        assert broker.core.commands.table.finished.bytes == 0
