"""Runs store operations on a leader and its replicas."""

from pathlib import Path
from random import Random

import pytest

from storage.api import Batch, Entry
from storage.api.errors import LeadershipLost
from tests.storage.harness import A, message
from tests.storage.log.shared import Host, SharedLog, equal


async def resume_former_owner(host: Host) -> None:
    """Assert that a former owner can no longer write, and restart it as a standby."""
    with pytest.raises(LeadershipLost):
        await host.database.append(message(b"never"))
    await host.stop()
    host.start()


async def play(folder: Path, seed: int, turns: int) -> None:
    """Crash or pause owners over an unreliable log, and assert that no commit is lost."""
    chance = Random(seed)  # noqa: S311 - no secret
    shared = SharedLog()
    hosts = [Host(name, folder, shared, chance) for name in ("one", "two", "three")]
    try:
        for host in hosts:
            host.faults = 0.3
            host.start()
        acknowledged: list[Entry] = []
        before: Host | None = None
        for turn in range(turns):
            owner = chance.choice([host for host in hosts if host is not before])
            await owner.take_over()
            if before is not None:
                await resume_former_owner(before)
            for number in range(chance.randrange(20)):
                entry = Entry(len(acknowledged) + 1, b"t", b"%d.%d" % (turn, number), 1)
                await owner.database.acquire(b"dev%d" % chance.randrange(3), A)
                await owner.database.commit(Batch([entry], [], owner.clock.now_ms()))
                acknowledged.append(entry)
                owner.clock.advance(ms=500)
            before = owner
            if chance.random() < 0.5:
                await owner.crash()
                owner.start()
                before = None
        last = hosts[0] if hosts[0] is not before else hosts[1]
        await last.take_over()
        if before is not None:
            await resume_former_owner(before)
        await equal(last, *(host for host in hosts if host is not last))
        assert await last.database.history() == acknowledged
        assert await last.replica.check() == []
    finally:
        for host in hosts:
            await host.stop()
