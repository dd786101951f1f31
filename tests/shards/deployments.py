"""Where the shards run, and what can happen to them there.

A fault is a context manager: it strikes, yields what it has hit, and repairs what does not come
back by itself.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from signal import SIGKILL

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoAnswer, NoBroker
from broker_ext.shards.directory import shard_directory
from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.hosts import until
from tests.shards import processes


class Deployment:
    """Hosts that run a supervisor each."""

    def __init__(self, hosts, shards, chance):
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
        return processes.descendants(host.processes["node"].pid)

    def end(self):
        """Kill everything, so that nothing writes while the files are removed."""
        for host in self.hosts:
            running = [one.pid for one in host.processes.values() if one.poll() is None]
            children = [child for pid in running for child in processes.descendants(pid)]
            asyncio.run(kill([*running, *children]))

    async def kill_shard(self, host, index):
        directory = shard_directory(host.data, index).resolve()
        await kill(await until(lambda: processes.with_file_in(directory, self.children(host))))
        return f"shard {index} of {host.name}"

    @asynccontextmanager
    async def supervisor_killed(self):
        """Its children have to end by themselves."""
        host = self.chance.choice(self.hosts)
        children = self.children(host)
        await host.stop(SIGKILL)
        await ended(children)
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
        return [self.shard_killed, self.shard_killed, self.nats_killed, self.supervisor_killed]

    @asynccontextmanager
    async def shard_killed(self):
        yield await self.kill_shard(self.hosts[0], self.chance.randrange(self.shards))

    @asynccontextmanager
    async def nats_killed(self):
        (host,) = self.hosts
        await kill(await until(lambda: processes.named("nats-server", self.children(host))))
        yield host.name


class ThreeHosts(Deployment):
    """The files of `cluster-init --shards`, on network namespaces."""

    def start(self):
        for host in self.hosts:
            host.start("nats")
            host.start()

    @property
    def faults(self):
        return [
            self.owner_killed,
            self.owner_killed,
            self.standby_killed,
            self.nats_killed,
            self.nats_killed,
            self.supervisor_killed,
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

        return await until(look)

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
    async def host_killed(self):
        host = self.chance.choice(self.hosts)
        await kill([*(one.pid for one in host.processes.values()), *self.children(host)])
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


async def kill(pids):
    processes.kill(pids)
    await ended(pids)


async def ended(pids):
    await until(lambda: not any(map(processes.is_running, pids)))
