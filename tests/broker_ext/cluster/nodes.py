"""Two nodes and three NATS servers, as processes, which the crash campaign treats as one broker."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final, Literal

import pytest

from broker_ext.cli.demo.cluster import NatsServers
from storage import open_store
from storage.log.heartbeats import Heartbeat, read_heartbeat
from storage.log.jetstream import JetStream, connect
from storage.log.replica import ReplicatedStore
from storage.rows.kv import ReadTxn, Space
from storage.system.clock import SystemClock
from tests.broker_ext.cluster.node import STEPS
from tests.crash.broker import Fate
from tests.crash.points import shrink_engine_limits
from tests.support.ports import HOST, free_port

PAUSED: Final = "owner paused"
NAMES: Final = ("site-1", "site-2")
STORES: Final[dict[str, Literal["lmdb", "sqlite"]]] = {"site-1": "sqlite", "site-2": "lmdb"}
"""The nodes use different databases, because their replicas must still be equal."""
UP_S: Final = 60.0
ROOT: Final = Path(__file__).parents[3]


class Nodes:
    """A cluster with the interface of ``tests.crash.broker.Broker``.

    ``kill`` and ``send`` act on the current owner. The second node's clock is ``ahead_s`` ahead.
    """

    keys = None

    def __init__(
        self,
        folder: Path,
        rng: Random,
        *,
        options: Sequence[str] = ("--admin", "off"),
        ahead_s: int = 0,
    ) -> None:
        self.folder = folder
        self.engine = NatsServers(folder, [free_port() for _ in range(6)])
        self.ports = {name: free_port() for name in NAMES}
        self.port = 0
        self._member = -1
        """The index of the NATS server that was killed in this round, or -1."""
        self._fate = Fate()
        self._rng = rng
        self._options = options
        self._ahead_s = {NAMES[1]: ahead_s}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._owner = ""
        self._heartbeats: dict[str, Heartbeat] = {}
        self._ear: JetStream | None = None
        self._paused: list[str] = []

    def start(self, fate: Fate) -> None:
        """Start each node and NATS server that is not running."""
        self._fate = fate
        self._owner = ""
        self._heartbeats.clear()
        if self._ear is None:
            self.engine.__enter__()
        elif self._member >= 0:
            self.engine.start(self._member)
            self._member = -1
        for name in NAMES:
            (self.folder / name / "die").unlink(missing_ok=True)
        for name, port in self.ports.items():
            if name not in self._processes or self._processes[name].poll() is not None:
                self._start(name, port, fate.window)

    def _start(self, name: str, port: int, window: int) -> None:
        given = (
            self.folder / name,
            port,
            name,
            ",".join(self.engine.servers),
            window,
            STORES[name],
            self._ahead_s.get(name, 0),
            *self._options,
        )
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", "tests.broker_ext.cluster.node", *map(str, given)],
                stdout=log,
                stderr=log,
                cwd=ROOT,
            )

    async def listens(self) -> bool:
        """Wait until an owner serves clients, and then prepare the faults of this round."""
        if self._ear is None:
            self._ear = await connect(self.engine.servers)
            await self._ear.listen(self._hear)
        async with asyncio.timeout(UP_S):
            while not self._owner or not await self._answers(self.ports[self._owner]):
                await asyncio.sleep(0.01)
                owners = [
                    heartbeat
                    for heartbeat in self._heartbeats.values()
                    if heartbeat.owns and not heartbeat.leaves
                ]
                if owners:
                    self._owner = max(owners, key=lambda heartbeat: heartbeat.owns).node
        for name in self._paused:
            self._processes[name].send_signal(signal.SIGCONT)
        self._paused.clear()
        if self._fate.point in STEPS:
            (self.folder / self._owner / "die").write_text(f"{self._fate.point} {self._fate.nth}")
        if self._fate.nth % 3 == 1:
            self._member = self._rng.randrange(3)
            self.engine.kill(self._member)
        return True

    def _hear(self, said: bytes) -> None:
        heartbeat = read_heartbeat(said)
        if heartbeat.node in self._paused:
            return  # the heartbeat was sent before the pause
        self._heartbeats[heartbeat.node] = heartbeat

    async def _answers(self, port: int) -> bool:
        """Return whether a CONNECT on this port is accepted."""
        try:
            reader, writer = await asyncio.open_connection(HOST, port)
            writer.write(b"\x10\x11\x00\x04MQTT\x04\x02\x00\x05\x00\x05probe")
            found = await reader.read(4)
            writer.close()
        except OSError:
            return False
        return found == b"\x20\x02\x00\x00"

    @property
    def is_alive(self) -> bool:
        return self._processes[self._owner].poll() is None

    @property
    def exit_code(self) -> int | None:
        return self._processes[self._owner].poll()

    def send(self, number: signal.Signals) -> None:
        self._processes[self._owner].send_signal(number)

    async def died(self, within_s: float) -> bool:
        end = asyncio.get_running_loop().time() + within_s
        while self.is_alive:
            if asyncio.get_running_loop().time() >= end:
                return False
            await asyncio.sleep(0.005)
        return True

    async def kill(self) -> None:
        if not self._owner or self._owner in self._paused:
            return
        if self._fate.point == PAUSED:  # listens() resumes the node after the failover
            self.send(signal.SIGSTOP)
            self._paused.append(self._owner)
            return
        self.send(signal.SIGKILL)
        await self.died(UP_S)

    async def differences(self) -> list[str]:
        """Kill the nodes, apply the rest of the log to their replicas, and compare the rows."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        with pytest.MonkeyPatch.context() as patch:
            shrink_engine_limits(patch.setattr)
            found = [await self._rows(name) for name in NAMES]
        return [f"{space.name} differs" for space in Space if len({r[space] for r in found}) > 1]

    async def _rows(self, name: str) -> dict[Space, frozenset[tuple[bytes, bytes]]]:
        store = open_store(STORES[name], self.folder / name)
        log = await connect(self.engine.servers)
        replica = ReplicatedStore(store, log, SystemClock(), name, leadership_lost=print)
        await replica.follower.open()
        try:
            await replica.follower.read_to_the_end()
            assert await store.check() == []

            def everything(txn: ReadTxn) -> dict[Space, frozenset[tuple[bytes, bytes]]]:
                return {space: frozenset(txn.scan(space)) for space in Space}

            return await store._read(everything)
        finally:
            await replica.close()

    async def end(self) -> None:
        """Leave no process behind."""
        for process in self._processes.values():
            process.kill()
            process.wait()
        if self._ear is not None:
            await self._ear.close()
        self.engine.__exit__()
