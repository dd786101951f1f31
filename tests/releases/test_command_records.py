"""The commands that 3.2.0 has stored open in this release."""

import pytest

from broker_ext import CommandConflict
from storage.api import PutState
from tests.broker_ext.commands.steps import after, found, send, status
from tests.support.mqtt import running

STATES = {
    "00636f6d6d616e64000000000000000002": (
        "9ea473656e74c404646f6f72c408636d642f646f6f72c400c40f4bbb6b03e3fb40d6d4f34f8bb0e5c6c0"
        "02cf000000e8d4a51000cf000000e8d4dbfe80a0a770656e64696e67a473656e74c3c0"
    ),
    "00636f6d6d616e64000000000000000003": (
        "9ea6717565756564c40461776179c408636d642f61776179c400c40f64a166f6a2674604c8038f51abe6"
        "1d9800c408636d642f61776179c4046f70656e0100c40000c40909000671756575656403cf000000e8d4"
        "a51000cf000000e8d4dbfe80d92066313538363436326664326234386566383034313130633661633239"
        "63373739a770656e64696e67a6717565756564c2c0"
    ),
    "00636f6d6d616e64732d6279746573": ("ccea"),
    "00636f6d6d616e64732d736563726574": (
        "c4209d1d8ed02910e3fb154fc446f8c573f621af31cbf6a4d7fc56aba30e76a28e0b"
    ),
    "fe632d28f298ab539161bee7eb1c6026939a": (
        "9ea4646f6e65c404646f6f72c408636d642f646f6f72c406722f646f6e65c40f2d676c4b77de20dcbf4a"
        "69a81dde7bc000cf000000e8d4a51000cf000000e8d4dbfe80a0a964656c697665726564a0c2c4026f6b"
    ),
    "fe747fffff172b2401802d28f298ab539161bee7eb1c6026939a": ("ccea"),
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
