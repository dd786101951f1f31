"""How nodes on real NATS servers handle damaged files, a lost or purged stream, and a full disk.

A ``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory. ``equal`` waits
for the standbys, and compares their rows with the owner's.
"""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from broker_ext.cli.demo.cluster import NatsServers
from storage.api.errors import ReplicaMismatch, StoreUnavailable
from storage.log import jetstream
from storage.log.jetstream import JetStream, connect
from tests.storage.harness import message
from tests.storage.log.shared import Host, SharedLog, equal
from tests.support.cases import nightly_except
from tests.support.ports import free_port
from tests.support.processes import IN_MOUNT_NAMESPACE
from tests.support.waiting import until

pytestmark = pytest.mark.campaign

CELLS = count(1)
"""Each test has a log of its own."""


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NatsServers]:
    folder = tmp_path_factory.mktemp("nats")
    with NatsServers(folder, [free_port() for _ in range(6)]) as found:
        yield found


class Hosts:
    """Nodes that run in this process and replicate through real NATS servers."""

    def __init__(self, servers: NatsServers, folder: Path) -> None:
        self.servers = servers
        self.cell = next(CELLS)
        self.stream = f"CELL-{self.cell}"
        self.log: JetStream
        """The test's own connection to the log."""
        self._folder = folder
        self._hosts: dict[str, Host] = {}

    async def join(self, name: str, heartbeat_s: float = 0.2) -> Host:
        """Start or restart a node. Its ``opening`` completes when it becomes the owner."""
        host = self._hosts.setdefault(name, Host(name, self._folder, SharedLog()))
        host.heartbeat_s = heartbeat_s
        host.start(await connect(self.servers.servers, self.cell))
        return host

    async def stop(self) -> None:
        for host in self._hosts.values():
            await host.stop()
        await self.log.close()

    async def settled(self) -> str:
        """Wait until all NATS servers have the whole log, and return the leader's name."""
        while True:
            with suppress(StoreUnavailable):
                members = {one.state: one.name for one in await self.log.members()}
                if members.keys() == {"leader", "current"} and members["leader"]:
                    return members["leader"]
            await asyncio.sleep(0.1)


@pytest.fixture
async def hosts(
    servers: NatsServers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Hosts]:
    monkeypatch.setattr(jetstream, "LOG_BYTES_MAX", 8 << 20)  # NATS reserves this much disk space
    found = Hosts(servers, tmp_path)
    found.log = await connect(servers.servers, found.cell)
    yield found
    await found.stop()


@pytest.mark.parametrize(
    "is_leader", nightly_except([True], [False, True]), ids=["follower", "leader"]
)
async def test_a_flipped_bit_on_one_nats_server_loses_no_record(
    is_leader: bool, hosts: Hosts, servers: NatsServers
) -> None:
    one = await hosts.join("one")
    await one.opening
    for _ in range(30):
        await one.database.append(message(payload=bytes(1000)))
    leader = int((await hosts.settled())[-1])
    number = leader if is_leader else (leader + 1) % 3
    servers.kill(number)
    (file,) = (servers._folder / f"nats-{number}").rglob(f"{hosts.stream}/msgs/1.blk")
    flipped = bytearray(file.read_bytes())
    flipped[len(flipped) // 2] ^= 1
    file.write_bytes(flipped)
    servers.start(number)
    await one.database.append(message())
    await hosts.settled()
    await equal(one, await hosts.join("two"))


async def test_owner_and_standby_refuse_a_stream_that_was_deleted_and_recreated(
    hosts: Hosts,
) -> None:
    one = await hosts.join("one", heartbeat_s=0.05)
    await one.opening
    await one.database.append(message())
    two = await hosts.join("two")
    await equal(one, two)
    await two.stop()
    await hosts.log.links.clients()[0].jsm().delete_stream(hosts.stream)
    two = await hosts.join("two", heartbeat_s=0.05)  # makes a stream
    with pytest.raises(ReplicaMismatch, match="the log ends with 0"):
        await two.opening
    await until(lambda: one.leadership_lost, timeout_s=120)
    assert "the log ends with record 0" in str(one.leadership_lost[0])


async def test_a_standby_behind_the_start_of_the_log_raises_replica_mismatch(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    one = await hosts.join("one")
    await one.opening
    two = await hosts.join("two")
    await equal(one, two)
    await two.stop()
    await one.database.append_each(*[message()] * 5)
    await hosts.log.links.clients()[0].jsm().purge_stream(hosts.stream, keep=2)
    # only the leader is known to have purged by now
    monkeypatch.setattr(JetStream, "read_on", JetStream._read_from_leader)
    with pytest.raises(ReplicaMismatch, match="its last record is 1, and the log begins with 5"):
        await (await hosts.join("two")).opening


async def test_only_one_of_two_competing_standbys_becomes_the_owner(hosts: Hosts) -> None:
    one = await hosts.join("one")
    await one.opening
    others = [await hosts.join(name) for name in ("two", "three")]
    await one.database.append(message())
    await equal(one, *others)
    await one.stop()  # both standbys learn of the stop at the same moment
    await asyncio.wait([host.opening for host in others], return_when=asyncio.FIRST_COMPLETED)
    first, second = sorted(others, key=lambda host: not host.opening.done())
    await first.database.append(message())
    await equal(first, second)
    assert not first.leadership_lost


async def test_a_commit_retried_after_a_full_disk_is_replicated_once(
    hosts: Hosts, servers: NatsServers, tmp_path: Path
) -> None:
    small = tmp_path / "small"
    small.mkdir()
    mount = f"mount -t tmpfs -o size=40m tmpfs {small} && exec"
    if await asyncio.to_thread(subprocess.call, [*IN_MOUNT_NAMESPACE, f"{mount} true"]):
        pytest.skip("no file system can be mounted here")
    program = f"{sys.executable} -m tests.broker_ext.cluster.full_disk {','.join(servers.servers)}"
    done = await asyncio.to_thread(
        subprocess.run,
        [*IN_MOUNT_NAMESPACE, f"{mount} {program} {hosts.cell} {small}"],
        capture_output=True,
        check=False,
        timeout=40,
    )
    assert (done.returncode, done.stdout) == (0, b"full\n"), done.stderr.decode()
    two = await hosts.join("two")
    await two.opening
    assert [len(entry.payload) for entry in await two.database.history()] == [1 << 20]
