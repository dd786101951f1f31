"""The deployments of the shard campaign, and the faults that each can suffer.

A fault is a context manager. It injects the fault, yields the victim's name, and then repairs
whatever does not recover by itself.
"""

import asyncio
import resource
import shutil
import subprocess
from contextlib import asynccontextmanager, contextmanager, suppress
from signal import SIGCONT, SIGKILL, SIGSTOP

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoAnswer, NoBroker
from broker_ext.shards.directory import shard_directory
from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.hosts import SERVE
from tests.shards import disks, processes
from tests.support.waiting import until

BACKUP = "backup"


class Deployment:
    """Hosts that run a supervisor each.

    has_disks: each data directory is a disk of its own.
    """

    def __init__(self, hosts, shards, chance, traffic, *, has_disks):
        self.traffic = traffic
        self.has_disks = has_disks
        self.hosts = hosts
        self.shards = shards
        self.chance = chance

    async def failing(self):
        """Why some shard is not ready, "" = all are."""
        for host in self.hosts:
            assert host.processes["node"].poll() is None, f"the supervisor of {host.name} has ended"
            for index in range(self.shards):
                if reason := await host.failing(shard_directory(host.data, index)):
                    return f"shard {index} of {host.name}: {reason}"
        return ""

    def children(self, host):
        return processes.descendants(running_pid(host, "node"))

    def end(self):
        """Kill everything, so that nothing writes while the files are removed."""
        for host in self.hosts:
            running = [one.pid for one in host.processes.values() if one.poll() is None]
            children = [child for pid in running for child in processes.descendants(pid)]
            asyncio.run(kill([*running, *children]))

    async def processes_of(self, host, index):
        directory = shard_directory(host.data, index).resolve()
        return await until(
            lambda: processes.with_file_in(directory, self.children(host)), timeout_s=60
        )

    async def kill_shard(self, host, index):
        await kill(await self.processes_of(host, index))
        return f"shard {index} of {host.name}"

    async def kill_supervisor(self, host):
        """Kill only the supervisor, and wait until its children have exited by themselves."""
        children = self.children(host)
        await host.stop(SIGKILL)
        await ended(children)

    async def owner(self, index):  # noqa: ARG002
        return self.hosts[0]

    @property
    def faults(self):
        faults = [self.supervisor_killed, self.shard_paused, self.shard_hung, self.restored]
        return [*faults, self.disk_full] if self.has_disks else faults

    @asynccontextmanager
    async def shard_paused(self):
        index = self.chance.randrange(self.shards)
        host = await self.owner(index)
        with paused(await self.processes_of(host, index)):
            yield f"shard {index} of {host.name}"

    @asynccontextmanager
    async def shard_hung(self):
        """Freeze a shard until the supervisor replaces it."""
        index = self.chance.randrange(self.shards)
        host = await self.owner(index)
        pids = await self.processes_of(host, index)
        processes.send(pids, SIGSTOP)
        yield f"shard {index} of {host.name}"
        await ended(pids)

    @asynccontextmanager
    async def disk_full(self):
        host = self.chance.choice(self.hosts)
        with disks.filled(host.data):
            yield host.name

    @asynccontextmanager
    async def restored(self):
        """A backup of the running broker. All that was acknowledged before it has to arrive."""
        first = self.hosts[0]
        with self.traffic.restoring():
            await command(first, "backup", BACKUP)
            yield first.name
            await self.lose_all_but_the_backup()
            await restore(first)
        self.start_again()

    @asynccontextmanager
    async def supervisor_killed(self):
        host = self.chance.choice(self.hosts)
        await self.kill_supervisor(host)
        yield host.name
        host.start()


class OneMachine(Deployment):
    """`serve --shards`, with the listener and the password file of a host of `cluster-init`."""

    def start(self):
        (host,) = self.hosts
        with host.config() as (_, options):
            del options["cluster"]
            options["shards"] = self.shards
        host.start()

    @property
    def faults(self):
        of_nats = [self.nats_killed, self.nats_paused]
        return [
            *super().faults,
            self.shard_killed,
            self.shard_killed,
            *of_nats,
            self.crash_restored,
        ]

    async def lose_all_but_the_backup(self):
        await self.kill_supervisor(self.hosts[0])

    def start_again(self):
        self.hosts[0].start()

    async def nats(self):
        return await until(
            lambda: processes.named("nats-server", self.children(self.hosts[0])), timeout_s=60
        )

    @asynccontextmanager
    async def crash_restored(self):
        """Back up and restore after a crash in which one shard lagged. Nothing may be lost."""
        (host,) = self.hosts
        async with self.shard_paused() as victim:
            yield victim
            await self.kill_supervisor(host)
        with self.traffic.restoring():
            await command(host, "backup", BACKUP)
            await restore(host)
        host.start()

    @asynccontextmanager
    async def nats_paused(self):
        with paused(await self.nats()):
            yield self.hosts[0].name

    @asynccontextmanager
    async def shard_killed(self):
        yield await self.kill_shard(self.hosts[0], self.chance.randrange(self.shards))

    @asynccontextmanager
    async def nats_killed(self):
        await kill(await self.nats())
        yield self.hosts[0].name


class ThreeHosts(Deployment):
    """The files of `cluster-init --shards`, on network namespaces."""

    def start(self):
        for host in self.hosts:
            host.start("nats")
            host.start()

    start_again = start

    async def lose_all_but_the_backup(self):
        for host in self.hosts:
            await self.kill_supervisor(host)
            await host.stop(SIGKILL, "nats")
            disks.empty(host.data)
            disks.empty(host.folder / "jetstream")

    @property
    def faults(self):
        return [
            *super().faults,
            self.owner_killed,
            self.owner_killed,
            self.standby_killed,
            self.nats_killed,
            self.nats_killed,
            self.nats_paused,
            self.nats_cannot_write,
            self.host_killed,
            self.host_killed,
            self.host_unplugged,
            self.link_cut,
        ]

    async def owner(self, index):
        async def look():
            data = shard_directory(self.hosts[0].data, index)
            with suppress(NoBroker, NoAnswer):
                name = (await asyncio.to_thread(call, data, "cluster"))["owner"]
                return next((host for host in self.hosts if host.name == name), None)

        return await until(look, timeout_s=60)

    @asynccontextmanager
    async def owner_killed(self):
        index = self.chance.randrange(self.shards)
        yield await self.kill_shard(await self.owner(index), index)

    @asynccontextmanager
    async def standby_killed(self):
        index = self.chance.randrange(self.shards)
        owner = await self.owner(index)
        standbys = [host for host in self.hosts if host is not owner]
        yield await self.kill_shard(self.chance.choice(standbys), index)

    @asynccontextmanager
    async def nats_killed(self):
        host = self.chance.choice(self.hosts)
        await host.stop(SIGKILL, "nats")
        yield host.name
        host.start("nats")

    @asynccontextmanager
    async def nats_paused(self):
        host = self.chance.choice(self.hosts)
        with paused([running_pid(host, "nats")]):
            yield host.name

    @asynccontextmanager
    async def nats_cannot_write(self):
        """Make one NATS server's writes fail. The cluster must keep acknowledging messages."""
        host = self.chance.choice(self.hosts)
        resource.prlimit(running_pid(host, "nats"), resource.RLIMIT_FSIZE, (0, 0))
        yield host.name
        acknowledged = self.traffic.acknowledged_by_shard
        before = acknowledged()
        await until(
            lambda: all(now > before[shard] for shard, now in acknowledged().items()), timeout_s=60
        )
        await host.stop(SIGKILL, "nats")
        host.start("nats")

    @asynccontextmanager
    async def host_killed(self):
        host = self.chance.choice(self.hosts)
        await kill([*(running_pid(host, what) for what in host.processes), *self.children(host)])
        for what in host.processes:
            await host.exit_code(what)
        yield host.name
        host.start("nats")
        host.start()

    @asynccontextmanager
    async def host_unplugged(self):
        host = self.chance.choice(self.hosts)
        network.unplug(host)
        yield host.name
        network.plug(host)

    @asynccontextmanager
    async def link_cut(self):
        one, other = self.chance.sample(self.hosts, 2)
        network.cut(one, other)
        yield f"{one.name} and {other.name}"
        network.join(one, other)


def running_pid(host, what):
    """The pid of a process that has ended may belong to another process by now."""
    process = host.processes[what]
    assert process.poll() is None, f"{what} of {host.name} has ended"
    return process.pid


async def command(host, *arguments):
    argv = [SERVE[0], *arguments, "--data", host.data]
    done = await asyncio.to_thread(subprocess.run, argv, cwd=host.folder, capture_output=True)
    assert not done.returncode, done


async def restore(host):
    await command(host, "restore", BACKUP, "--force")
    for used in [host.folder / BACKUP, *host.data.glob("**/replaced-*")]:
        shutil.rmtree(used)


@contextmanager
def paused(pids):
    processes.send(pids, SIGSTOP)
    try:
        yield
    finally:
        processes.send(pids, SIGCONT)


async def kill(pids):
    processes.send(pids, SIGKILL)
    await ended(pids)


async def ended(pids):
    await until(lambda: not any(map(processes.is_running, pids)), timeout_s=60)
