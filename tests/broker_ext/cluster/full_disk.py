"""Runs an owner whose disk is briefly full, right after the log has accepted a record.

Usage: ``python -m tests.broker_ext.cluster.full_disk SERVERS CELL FOLDER``. FOLDER must be on a
small, separate file system.
"""

import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from storage.api import Batch, Entry
from storage.api.errors import StoreFull
from storage.log.jetstream import JetStream, connect
from tests.storage.log.shared import Host, SharedLog


async def main() -> None:
    servers, cell, folder = sys.argv[1:]
    log = await connect(servers.split(","), int(cell))
    host = Host("one", Path(folder), SharedLog())
    host.heartbeat_s = 0.2
    await host.start(log)
    filler = Path(folder) / "filler"

    def append(before: int, record: bytes) -> bool:
        taken = JetStream.append(log, before, record)
        with suppress(OSError), filler.open("wb", buffering=0) as file:
            while True:
                file.write(bytes(4096))
        return taken

    log.append = append  # type: ignore[method-assign]
    batch = Batch([Entry(1, b"t", bytes(1 << 20), 1)], [], host.clock.now_ms())
    try:
        await host.database.commit(batch)
    except StoreFull:
        sys.stdout.write("full\n")
    del log.append  # type: ignore[method-assign]
    filler.unlink()
    await host.database.commit(batch)
    await host.stop()


if __name__ == "__main__":
    asyncio.run(main())
