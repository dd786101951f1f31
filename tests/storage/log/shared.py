"""An in-memory replicated log with network faults, and cluster nodes that share the log."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Final

import msgspec

from storage import open_store
from storage.api import Opened, Store
from storage.api.errors import StoreError, StoreUnavailable
from storage.encryption.keys import Keyring
from storage.log.api import Log, LogEnds
from storage.log.replica import ReplicatedStore
from storage.rows.kv import ReadTxn, Space
from tests.storage.harness import Database
from tests.support.clock import ManualClock

MOMENT_S: Final = 0.001


class SharedLog:
    """The committed records. ``lost`` is the number of oldest records that count as deleted."""

    def __init__(self) -> None:
        self.records: list[bytes] = []
        self.lost = 0
        self.listeners: dict[Member, Callable[[bytes], None]] = {}

    def add(self, before: int, record: bytes) -> bool:
        if len(self.records) != before:
            return False
        self.records.append(record)
        return True


class Member:
    """One node's connection to the SharedLog. It implements storage.log.api.Log.

    is_cut: whether the node is cut off from the log and the other nodes.
    faults: the probability that an append is lost, unanswered, late or duplicated.
    """

    record_bytes_max = 4096

    def __init__(self, shared: SharedLog, chance: Random | None = None, faults: float = 0) -> None:
        self.shared = shared
        self.is_cut = False
        self._chance = chance or Random(0)  # noqa: S311 - no secret
        self._faults = faults
        self._late: list[tuple[int, bytes]] = []

    def append(self, before: int, record: bytes) -> bool:
        if self.is_cut:
            return False
        shared = self.shared
        for late in self._late:
            shared.add(*late)
        self._late.clear()
        if self._chance.random() >= self._faults:
            return shared.add(before, record)
        fault = self._chance.choice(["request lost", "answer lost", "late", "twice"])
        if fault == "late":
            self._late.append((before, record))
        elif fault != "request lost" and shared.add(before, record) and fault == "twice":
            shared.add(before + 1, record)
        return False

    async def ends(self) -> LogEnds:
        self._must_reach()
        return LogEnds(self.shared.lost + 1, len(self.shared.records))

    async def entry(self, number: int) -> bytes | None:
        return self.look(number)

    def look(self, number: int) -> bytes | None:
        self._must_reach()
        records = self.shared.records
        return records[number - 1] if self.shared.lost < number <= len(records) else None

    async def read_on(self, after: int) -> list[bytes]:
        self._must_reach()
        return self.shared.records[after : after + 10] if after >= self.shared.lost else []

    async def heartbeat(self, heartbeat: bytes) -> None:
        self._must_reach()
        for member, heard in list(self.shared.listeners.items()):
            if not member.is_cut:
                heard(heartbeat)

    async def listen(self, heard: Callable[[bytes], None]) -> None:
        self.shared.listeners[self] = heard

    async def close(self) -> None:
        self.shared.listeners.pop(self, None)

    def _must_reach(self) -> None:
        if self.is_cut:
            raise StoreUnavailable("cut off")


class Host:
    """A cluster node with its data directory. It can be started and crashed repeatedly.

    By default, a node sends a heartbeat only when the test calls ``heartbeat``, so no node takes
    over by itself. Lower ``heartbeat_s`` for automatic heartbeats.
    """

    def __init__(
        self, name: str, path: Path, shared: SharedLog, chance: Random | None = None
    ) -> None:
        self.name = name
        self.path = path / name
        self.shared = shared
        self.chance = chance
        self.faults = 0.0
        self.leadership_lost: list[StoreError] = []
        self.opening: asyncio.Task[Opened]
        self.replica: ReplicatedStore
        self.member: Member
        self.clock = ManualClock()
        self.heartbeat_s = 1000.0
        self.keyring: Keyring | None = None

    def start(self, log: Log | None = None) -> asyncio.Task[Opened]:
        """Start as a standby, and return a task that ends when the node becomes the owner.

        log: a real log to use instead of the in-memory log.
        """
        self.leadership_lost = []
        self.member = Member(self.shared, self.chance, self.faults)
        self.replica = ReplicatedStore(
            open_store("sqlite", self.path, durability="os", keyring=self.keyring),
            log or self.member,
            self.clock,
            self.name,
            leadership_lost=self.leadership_lost.append,
            heartbeat_s=self.heartbeat_s,
        )
        self.opening = asyncio.ensure_future(self.replica.open())
        return self.opening

    async def listens(self) -> None:
        """Wait until the node listens for heartbeats, because earlier heartbeats are not
        repeated."""
        while self.member not in self.shared.listeners:
            assert not self.opening.done(), self.opening
            await asyncio.sleep(MOMENT_S)

    async def heartbeat(self) -> None:
        with suppress(StoreUnavailable):
            await self.replica._log.heartbeat(msgspec.msgpack.encode(self.replica._heartbeat()))
        await asyncio.sleep(MOMENT_S)

    async def take_over(self) -> Opened:
        """Send heartbeats, while the other nodes are silent, until this node is the owner."""
        while not self.opening.done():
            await self.heartbeat()
        return self.opening.result()

    async def crash(self) -> None:
        """Stop without notifying the other nodes."""
        self.member.is_cut = True
        await self.stop()

    async def stop(self) -> None:
        while not (self.replica.disk._is_open or self.opening.done()):  # noqa: ASYNC110
            await asyncio.sleep(MOMENT_S)  # aiosqlite cannot be stopped while it starts
        if not self.replica._closing.is_set():
            self.opening.cancel()
        await asyncio.gather(self.opening, return_exceptions=True)
        await self.replica.close()

    @property
    def database(self) -> Database:
        """The node's store, with the shortcuts of the test harness."""
        return Database(_Running(self.replica))


class _Running:
    """tests.storage.harness.Backend of a store that runs."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def start(self) -> Store:
        return self._store

    def back_up(self) -> None:
        raise NotImplementedError

    restore = back_up


async def rows(host: Host) -> dict[Space, dict[bytes, bytes]]:
    """Return all rows of a node's replica."""

    def everything(txn: ReadTxn) -> dict[Space, dict[bytes, bytes]]:
        return {space: dict(txn.scan(space)) for space in Space}

    while True:
        with suppress(StoreUnavailable):  # it is not open yet
            return await host.replica.disk._read(everything)
        await asyncio.sleep(MOMENT_S)


async def equal(first: Host, *others: Host) -> None:
    """Wait until the others have what the owner has, and compare them row by row."""
    wanted = await rows(first)
    applied = wanted[Space.META][b"applied"]
    for host in others:
        while (found := await rows(host))[Space.META].get(b"applied") != applied:
            assert not host.opening.done(), host.opening
            await first.heartbeat()
            await asyncio.sleep(MOMENT_S)
        for space in Space:
            assert found[space] == wanted[space], (host.name, space)
