"""Runs shards in the test's process, on a real nats-server, with stores that can inject faults."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from itertools import count as numbers
from pathlib import Path

from broker_ext.broker import Broker as Core
from broker_ext.config.shards import ShardSettings
from broker_ext.shards.shard import Shard
from broker_ext.wire.home import home_of
from tests.storage.harness import OnDisk
from tests.support.mqtt import Broker
from tests.support.platforms import SHARDS, require_linux
from tests.support.ports import HOST, free_port
from tests.support.waiting import until

NATS = shutil.which("nats-server", path=Path(sys.executable).parent) or "nats-server"


class Nats:
    def __init__(self, folder):
        self.folder = folder
        self.port = free_port()
        self.url = f"nats://{HOST}:{self.port}"
        self.process = None

    async def start(self):
        command = [NATS, "-js", "-sd", self.folder, "-a", HOST, "-p", str(self.port)]
        self.process = subprocess.Popen(command, stderr=subprocess.DEVNULL)  # noqa: ASYNC220
        await until(self._listens)

    async def _listens(self):
        with suppress(OSError):
            _, writer = await asyncio.open_connection(HOST, self.port)
            writer.close()
            return True
        return False

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)
        # the signal is asynchronous, and a thread of the server could still answer a request
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def kill(self):
        self.process.kill()
        self.process.wait()


class InProcessShard(Broker):
    """One shard. ``has_given_way`` is true once the shard has asked to be restarted."""

    def __init__(self, backend, keys, **settings):
        super().__init__(backend, **settings)
        self.keys = keys
        self.is_running = self.has_given_way = False

    def make_core(self):
        self.has_given_way = False
        self.shard = Shard(
            self.settings, keys=lambda: self.keys, sync=None, give_way=self._give_way
        )
        return Core(self.store, self.settings.of_shard(), self.clock, shard=self.shard)

    def _give_way(self):
        self.has_given_way = True

    @property
    def member(self):
        return self.lifecycle.member

    @property
    def lifecycle(self):
        return self.shard._started

    async def start(self, **settings):
        try:
            await super().start(**settings)
        except BaseException:
            await self.core.stop()
            raise
        self.is_running = True

    async def stop(self):
        self.is_running = False
        await super().stop()

    async def crash(self):
        self.is_running = False
        member = self.member
        member.writer.stop()
        member.reader.halt()
        self.core.committer.close()
        await self.lifecycle._tasks.cancel()
        await member.effects.groups.stop()
        await member.stream.close()
        await super().crash()
        for task in self.core.wills._publishing.values():
            task.cancel()

    def stop_committing(self):
        """No commit finishes from now on, so a crash loses all that follows."""
        return self.store.hang_submit()


class Shards(list):
    """The shards of one broker. With ``url``, they use the caller's NATS server."""

    def __init__(
        self, folder, count, keys=None, log_max_bytes=1 << 26, give_up_after=60, url="", **settings
    ):
        self.folder = folder
        self.nats = Nats(folder / "nats")
        self._names = numbers()
        servers = (url or self.nats.url,)
        for index in range(count):
            options = ShardSettings(count, 0, log_max_bytes, index, servers, give_up_after)
            (folder / str(index)).mkdir()
            backend = OnDisk("sqlite", folder / str(index))
            self.append(InProcessShard(backend, keys, shards=options, **settings))

    def name_on(self, index):
        """Return a new client id that belongs to the given shard."""
        names = (b"client-%d" % number for number in self._names)
        return next(name for name in names if home_of(name, len(self)) == index)

    async def connect(self, where, **options):
        """Connect a client. ``where`` is its client id, or a shard index for a new client id."""
        name = self.name_on(where) if isinstance(where, int) else where
        return await self[home_of(name, len(self))].connect(name, **options)

    async def subscriber(self, where, *filters, **options):
        client = await self.connect(where, **options)
        assert max(await client.subscribe(*filters)) < 0x80
        return client

    async def offline_session(self, where, *filters):
        """A durable offline session. Returns its client id."""
        client = await self.subscriber(where, *filters)
        await client.disconnect()
        return client.client_id

    async def settle(self):
        """Wait until the running shards have read and committed all that any has written."""
        running = [one for one in self if one.is_running]
        for one in running * 2:
            await one.core.wills.settle()
            await one.core.committer.drain()
            if (tail := one.member.writer.tail) is not None:
                await tail.read_back()
            await one.shard.barrier(b"")
            await one.core.committer.drain()

    async def start(self):
        await asyncio.gather(*(one.start() for one in self))

    async def stop(self):
        await asyncio.gather(*(one.stop() for one in self if one.is_running))


@asynccontextmanager
async def sharded(folder, count=2, **options):
    """Yield running shards, and check their stores when the block ends."""
    require_linux(SHARDS)
    shards = Shards(folder, count, **options)
    await shards.nats.start()
    try:
        await shards.start()
        yield shards
        for one in shards:
            if one.is_running:
                one.store.heal()
                await one.core.committer.drain()
                assert await one.store.check() == []
                assert not one.has_given_way
    finally:
        for one in shards:
            for client in one.clients:
                client.abort()
            if one.is_running:
                one.store.heal()
        await shards.stop()
        shards.nats.kill()
