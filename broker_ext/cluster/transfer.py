"""Transfers a snapshot (storage.log.snapshot) from the owner to another node.

The owner sends an empty line each second while it prepares the snapshot, then an ``_Offer`` as a
line of JSON, then the file.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from broker_ext.cluster.peers import Purpose, dial
from storage.api.errors import StoreError, StoreUnavailable
from storage.disk.ownership import open_own
from storage.disk.store import DurableStore
from storage.log import snapshot
from storage.log.heartbeats import Heartbeat
from storage.maintenance.files import Kind, database_file, files_in, kind_in
from storage.system.tasks import Tasks
from storage.system.threads import in_thread

CHUNK_BYTES: Final = 256 << 10
SILENT_S: Final = 10.0

log = logging.getLogger("amqtt_durable.cluster")


class _Offer(msgspec.Struct):
    kind: Kind = "sqlite"
    size: int = 0
    sha256: str = ""
    refusal: str = ""


async def _with_timeout[T](step: Awaitable[T]) -> T:
    async with asyncio.timeout(SILENT_S):
        return await step


class SnapshotSender:
    """Sends snapshots of a data directory, one at a time."""

    def __init__(self, data: Path) -> None:
        self._data = data
        self._turn = asyncio.Lock()

    async def send(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Take a snapshot, and send it to the node that has called. Raises OSError."""

        async def keep_alive() -> None:
            while not writer.is_closing():
                writer.write(b"\n")
                await asyncio.sleep(1)

        preparing = Tasks()
        preparing.spawn(keep_alive())
        try:
            async with self._turn:
                size = sum(file.stat().st_size for file in files_in(self._data))
                with snapshot.workspace(self._data, size) as folder:
                    file, manifest = await snapshot.take(self._data, folder)
                    await preparing.cancel()
                    offer = _Offer(kind_in(self._data), manifest.bytes, manifest.sha256)
                    await _write(writer, msgspec.json.encode(offer) + b"\n")
                    with file.open("rb") as reading:
                        while chunk := await in_thread(reading.read, CHUNK_BYTES):
                            await _write(writer, chunk)
        except StoreError as error:
            await _write(writer, msgspec.json.encode(_Offer(refusal=str(error))) + b"\n")
        finally:
            await preparing.cancel()
        await _with_timeout(reader.read(1))  # the caller closes when it has everything


async def _write(writer: asyncio.StreamWriter, data: bytes) -> None:
    if writer.is_closing():
        raise ConnectionError("the other node has left")
    writer.write(data)
    await _with_timeout(writer.drain())


async def fetch(disk: DurableStore, owner: Heartbeat) -> None:
    """Replace a replica with the owner's snapshot, and leave the replica closed.

    Raises StoreUnavailable; nothing is replaced then.
    """
    data = disk.directory
    kind = kind_in(data)
    try:
        with ExitStack() as stack:
            reader, writer = await dial(owner, Purpose.SNAPSHOT)
            stack.callback(writer.transport.abort)
            offer = await _read_offer(reader)
            size = offer.size if offer.kind == kind else 2 * offer.size
            folder = stack.enter_context(snapshot.workspace(data, size))
            log.info("fetching a snapshot of %d bytes from node %s", offer.size, owner.node)
            await _receive(reader, database_file(folder, offer.kind), offer.size)
            await disk.close()
            await in_thread(snapshot.install, folder, offer.sha256, data, kind)
    except (OSError, EOFError, msgspec.DecodeError, StoreError) as error:
        why = str(error) or "no answer"
        raise StoreUnavailable(f"no snapshot from node {owner.node}: {why}") from error
    log.info("the snapshot is installed; the old replica is in %s", data / snapshot.REPLACED)


async def _read_offer(reader: asyncio.StreamReader) -> _Offer:
    while (line := await _with_timeout(reader.readuntil())) == b"\n":
        pass
    offer = msgspec.json.decode(line, type=_Offer)
    if offer.refusal:
        raise StoreUnavailable(offer.refusal)
    return offer


async def _receive(reader: asyncio.StreamReader, file: Path, size: int) -> None:
    with os.fdopen(open_own(file), "wb") as writing:
        for begin in range(0, size, CHUNK_BYTES):
            chunk = await _with_timeout(reader.readexactly(min(CHUNK_BYTES, size - begin)))
            await in_thread(writing.write, chunk)
