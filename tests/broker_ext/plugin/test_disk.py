"""The default of max_bytes does not shrink when the disk loses free space."""

import shutil
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.amqtt_broker import running
from tests.support.retention import run_retention


class Usage(NamedTuple):
    """What shutil.disk_usage says."""

    total: int
    used: int
    free: int


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["lmdb", "sqlite"])
async def test_a_disk_that_filled_up_deletes_no_history_at_a_restart(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The default of max_bytes is decided once, when the database is made."""
    free = 1 << 30
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Usage(1 << 40, 0, free))
    payloads = [b"%04d" % n + bytes(10_000) for n in range(100)]
    async with running(tmp_path, options={"store": kind}) as broker:
        await (await broker.subscriber(b"sleeper", b"a")).disconnect()
        await broker.left(b"sleeper")
        publisher = await broker.connect(b"publisher", clean=True)
        for payload in payloads:
            await publisher.deliver(b"a", payload)
    free = 1000
    async with running(tmp_path, options={"store": kind}) as broker:
        await run_retention(broker.core)
        sleeper = await broker.connect(b"sleeper")
        assert sleeper.connack.session_present
        assert await sleeper.payloads(len(payloads)) == payloads
