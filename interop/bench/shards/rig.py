"""A broker with any number of shards, and a fleet that finds them."""

import random
import socket
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from broker_ext.shards.directory import shard_directory
from broker_ext.wire.home import home_of
from interop.bench.brokers import Broker, Kind
from interop.bench.client import HOST, Lost
from interop.bench.fleet.load import Fleet
from interop.bench.shards.governor import cpu_s

PORTS: Final = range(20_000, 32_000)
"""Below those that Linux gives to clients, thousands of which stay in TIME_WAIT after a run."""
PORT_TRIES: Final = 100


class ShardedFleet(Fleet):
    """A fleet whose clients may connect to their own shards.

    shards: 1 = the broker has none.
    is_direct: a client dials the port of its shard, not the one that all shards share.
    """

    def __init__(self, broker: Broker, shards: int, *, is_direct: bool) -> None:
        super().__init__(broker.port, broker.tls)
        self.shards = shards
        self.is_direct = is_direct and shards > 1

    def port_of(self, client_id: str) -> int:
        if not self.is_direct:
            return self.port
        return self.port + 1 + home_of(client_id.encode(), self.shards)

    def id_on(self, shard: int, stem: str) -> str:
        """Return a client id that is at home on a shard."""
        names = (f"{stem}-{n}" for n in count())
        return next(name for name in names if home_of(name.encode(), self.shards) == shard)


class Rig(NamedTuple):
    """A running broker and its clients.

    pids: the process of each shard, or that of the unsharded broker.
    helpers: the other processes of the broker: its supervisor and NATS.
    """

    fleet: ShardedFleet
    pids: list[int]
    helpers: list[int]

    def cpu_s(self) -> list[float]:
        """Return the CPU seconds of each shard."""
        return list(map(cpu_s, self.pids))


def _free_ports(number: int) -> int:
    """Return the first of so many free ports in a row."""
    for first in random.sample(PORTS, PORT_TRIES):
        with ExitStack() as probes:
            try:
                for port in range(first, first + number):
                    probes.enter_context(socket.socket()).bind((HOST, port))
            except OSError:
                continue
            return first
    raise Lost(f"there are no {number} free ports in a row")


def _children(pid: int) -> list[int]:
    files = Path(f"/proc/{pid}/task").glob("*/children")
    return [int(child) for file in files for child in file.read_text().split()]


@contextmanager
def running(kind: Kind, shards: int, *, is_direct: bool = True) -> Iterator[Rig]:
    """Start a fresh broker. Raises Lost, also at the end if a message has arrived twice.

    shards: 1 = the unsharded broker.
    """
    options = {"shards": {"count": shards, "port_step": 1}} if shards > 1 else {}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-")))
        broker = Broker(kind, directory, options, port=_free_ports(1 + shards))
        stack.callback(broker.stop)
        fleet = stack.enter_context(closing(ShardedFleet(broker, shards, is_direct=is_direct)))
        if shards == 1:
            yield Rig(fleet, [broker.pid], [])
        else:
            for shard in range(shards):
                broker.wait(broker.port + 1 + shard, fleet.id_on(shard, "probe"))
            locks = [shard_directory(broker.data, shard) / "lock" for shard in range(shards)]
            pids = [int(lock.read_text()) for lock in locks]
            children = _children(broker.pid)
            if not set(pids) <= set(children):  # the benchmarks signal these processes
                raise Lost(f"the lock files name {pids}, which the broker has not started")
            helpers = {broker.pid, *children}.difference(pids)
            yield Rig(fleet, pids, sorted(helpers))
    if fleet.duplicates:
        raise Lost(f"{shards} shards: {fleet.duplicates} messages arrived twice")
