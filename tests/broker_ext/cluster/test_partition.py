"""A network partition cuts off one NATS server, with or without the owner.

The two hosts, "here" and "there", are network namespaces. The tests need root and ``--long``.
"""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest

from broker_ext.cli.demo.cluster import CONFIG, NatsServers
from storage.api.errors import StoreUnavailable
from storage.log.heartbeats import Heartbeat, read_heartbeat
from storage.log.jetstream import JetStream, connect
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.campaign

HERE: Final = "10.77.0.1"
THERE: Final = "10.77.0.2"
EXEC: Final = "ip netns exec durable-there"
CABLE: Final = (
    "ip netns add durable-there",
    "ip link add durable0 type veth peer name durable1 netns durable-there",
    f"ip addr add {HERE}/24 dev durable0",
    "ip link set durable0 up",
    f"{EXEC} ip addr add {THERE}/24 dev durable1",
    f"{EXEC} ip link set durable1 up",
    f"{EXEC} ip link set lo up",
)
CUTS: Final = {
    "both ways": ("ip link set durable0 down", "ip link set durable0 up"),
    "to the owner": (f"ip route add blackhole {THERE}", f"ip route del blackhole {THERE}"),
    "from the owner": (
        f"{EXEC} ip route add blackhole {HERE}",
        f"{EXEC} ip route del blackhole {HERE}",
    ),
}
HOSTS: Final = (THERE, HERE, HERE)
"""The host of each NATS server."""


def run(command: str) -> None:
    subprocess.run(command.split(), check=True, capture_output=True)


class Hosts:
    """What runs on the two hosts."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._processes: list[subprocess.Popen[bytes]] = []
        routes = ", ".join(f'"nats://{host}:{18850 + n}"' for n, host in enumerate(HOSTS))
        for n, host in enumerate(HOSTS):
            name = f"nats-{n}"
            config = folder / f"{name}.conf"
            where = {"host": host, "port": 18840 + n, "route": 18850 + n, "routes": routes}
            config.write_text(CONFIG.format(name=name, folder=folder / name, **where))
            self._start(name, host, NatsServers(folder, [])._program, "-c", str(config))

    def node(self, name: str, host: str) -> None:
        servers = ",".join(f"{host}:{18840 + n}" for n, host in enumerate(HOSTS))
        program = (sys.executable, "-c", "from broker_ext.cli import main; main()", "serve")
        bind = f"127.0.0.1:{free_port()}"
        where = ("--data", str(self.folder / name), "--bind", bind, "--admin", "off")
        self._start(name, host, *program, *where, "--cluster", servers, "--name", name)

    def _start(self, name: str, host: str, *command: str) -> None:
        prefix = EXEC.split() if host == THERE else []
        with (self.folder / f"{name}.log").open("ab") as log:
            self._processes.append(subprocess.Popen([*prefix, *command], stdout=log, stderr=log))

    def stop(self) -> None:
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.wait(30)


@pytest.fixture
def hosts(tmp_path: Path, *, long: bool) -> Iterator[Hosts]:
    if not long or os.geteuid() != 0 or not shutil.which("ip"):
        pytest.skip("--long, as root")
    _pull_out()  # a killed run may have left its namespace behind
    for command in CABLE:
        run(command)
    found = Hosts(tmp_path)
    yield found
    found.stop()
    _pull_out()


def _pull_out() -> None:
    """Take the cable and the other host away, if they are there."""
    for command in ("ip link del durable0", "ip netns del durable-there"):
        subprocess.run(command.split(), check=False, capture_output=True)


class Ear:
    """Observes the nodes' heartbeats from the host that has the majority of the NATS servers."""

    def __init__(self) -> None:
        self.heard: asyncio.Queue[bytes] = asyncio.Queue()
        self.log: JetStream

    async def heartbeat(self, is_it: Callable[[Heartbeat], object]) -> Heartbeat:
        """Wait for a heartbeat that satisfies the condition."""
        while not is_it(found := read_heartbeat(await self.heard.get())):
            pass
        return found

    async def lead(self, server: str) -> None:
        """Make a NATS server the leader of the log's stream."""
        subject = "$JS.API.STREAM.LEADER.STEPDOWN.CELL-0"
        wanted = {"placement": {"preferred": server}}
        while await self.leader() != server:
            with suppress(StoreUnavailable):
                await self.log._ask(subject, wanted)
            await asyncio.sleep(0.2)

    async def leader(self) -> str:
        """Return the name of the stream's leader, or "" if it is unknown."""
        with suppress(StoreUnavailable):
            return (await self.log.members())[0].name
        return ""


@pytest.fixture
async def ear(hosts: Hosts) -> AsyncIterator[Ear]:
    del hosts
    found = Ear()
    found.log = await connect([f"nats://{HERE}:18841", f"nats://{HERE}:18842"])
    await found.log.listen(found.heard.put_nowait)
    yield found
    await found.log.close()


@pytest.mark.timeout(120)
@pytest.mark.parametrize("leader", ["nats-0", "nats-1"])
@pytest.mark.parametrize("way", CUTS)
async def test_an_isolated_owner_steps_down_and_rejoins_as_a_standby(
    way: str, leader: str, hosts: Hosts, ear: Ear
) -> None:
    """The server nats-0 is on the owner's side of the partition."""
    cut, heal = CUTS[way]
    hosts.node("there", THERE)
    first = await ear.heartbeat(lambda heartbeat: heartbeat.node == "there" and heartbeat.owns)
    hosts.node("here", HERE)
    await ear.heartbeat(lambda heartbeat: heartbeat.node == "here")
    await ear.lead(leader)
    run(cut)
    await ear.heartbeat(lambda heartbeat: heartbeat.node == "here" and heartbeat.owns)
    log = hosts.folder / "there.log"
    await until(lambda: "gives up the sessions" in log.read_text(), timeout_s=120)
    run(heal)
    last = await ear.heartbeat(
        lambda heartbeat: heartbeat.node == "there" and heartbeat.mark != first.mark
    )
    await ear.heartbeat(
        lambda heartbeat: heartbeat.node == "there" and heartbeat.applied > last.applied
    )
    assert not last.owns


@pytest.mark.timeout(120)
@pytest.mark.parametrize("way", CUTS)
async def test_the_owner_keeps_writing_when_the_nats_leader_is_isolated(
    way: str, hosts: Hosts, ear: Ear
) -> None:
    cut, heal = CUTS[way]
    hosts.node("here", HERE)
    first = await ear.heartbeat(lambda heartbeat: heartbeat.node == "here" and heartbeat.owns)
    await ear.lead("nats-0")
    run(cut)
    while await ear.leader() in ("", "nats-0"):  # noqa: ASYNC110 - other processes
        await asyncio.sleep(0.1)
    cut_off = await ear.heartbeat(lambda heartbeat: heartbeat.node == "here")
    last = await ear.heartbeat(lambda heartbeat: heartbeat.applied > cut_off.applied + 3)
    run(heal)
    assert last.owns == first.owns
