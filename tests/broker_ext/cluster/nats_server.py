"""A single NATS server, and replication logs on it."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from broker_ext.cli.demo.cluster import NatsServers
from storage.log.jetstream import JetStream
from tests.support.ports import free_port


@asynccontextmanager
async def server(folder: Path, config: str, sync: str = "always") -> AsyncIterator[int]:
    """Run a NATS server, and yield its port."""
    port = free_port()
    store = f'jetstream {{ store_dir: "{folder}/js", sync_interval: {sync} }}'
    file = folder / "nats.conf"
    file.write_text(f"server_name: nats-0\nlisten: 127.0.0.1:{port}\n{store}\n{config}")
    program = NatsServers(folder, [])._program
    process = subprocess.Popen([program, "-c", str(file), "-l", str(folder / "log")])  # noqa: ASYNC220
    try:
        yield port
    finally:
        process.kill()
        process.wait()


async def logs(log: JetStream) -> None:
    """Assert that a record can be appended and read back, and then close the log."""
    try:
        end = (await log.ends()).last
        assert await asyncio.to_thread(log.append, end, b"record")
        assert await log.read_on(end) == [b"record"]
    finally:
        await log.close()
