"""Runs the supervisor's local NATS server."""

from contextlib import asynccontextmanager, closing
from dataclasses import replace

from broker_ext.shards.hosting.child_process import ChildProcess
from broker_ext.shards.hosting.local_nats import LocalNats, find_nats_server
from storage.system.tasks import Tasks


@asynccontextmanager
async def watched(directory, **launch):
    with closing(LocalNats(directory)) as server:
        child = ChildProcess("nats-server", replace(server.launch(find_nats_server()), **launch))
        tasks = Tasks()
        tasks.spawn(child.keep())
        tasks.spawn(server.watch(child))
        try:
            await child.has_served.wait()
            yield server, child
        finally:
            await child.stop()
            await tasks.cancel()
