"""Takes and installs snapshots, for a node that cannot catch up from the log.

A snapshot is an online backup of the owner's store that keeps its generation and its position in
the log. The backup runs in a child process, ``python -m storage.log.snapshot DATA TARGET``, because
LMDB must not be opened twice in one process.
"""

import asyncio
import hashlib
import shutil
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from storage.api.errors import StoreError, StoreUnavailable
from storage.maintenance.backup import Manifest, back_up
from storage.maintenance.files import (
    Kind,
    copy_rows,
    database_file,
    identity_of,
    kind_in,
    open_database,
    put_in_place,
    replacing,
)
from storage.system.clock import SystemClock

TRANSFER: Final = ".snapshot-transfer"
"""Folder in the data directory, while a snapshot is sent or received."""
REPLACED: Final = "replaced-replica"
"""Folder in the data directory with the replica that the last snapshot replaced."""
SPARE_BYTES: Final = 64 << 20


@contextmanager
def workspace(data: Path, size: int) -> Iterator[Path]:
    """Yield a temporary folder with space for ``size`` bytes. Raises StoreUnavailable, OSError."""
    folder = data / TRANSFER
    if shutil.disk_usage(data).free < size + SPARE_BYTES:
        raise StoreUnavailable(f"{data} needs {size + SPARE_BYTES} free bytes for a snapshot")
    folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        clean_up(data)


def clean_up(data: Path) -> None:
    """Remove the workspace, which a killed node may also have left behind."""
    shutil.rmtree(data / TRANSFER, ignore_errors=True)


async def take(data: Path, folder: Path) -> tuple[Path, Manifest]:
    """Copy a store that is in use into a workspace. Raises StoreUnavailable, OSError."""
    target = folder / "backup"
    command = (sys.executable, "-m", __name__, *(str(at.absolute()) for at in (data, target)))
    root = Path(__file__).parents[2]  # the working directory may have another `storage`
    child = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE, cwd=root)
    try:
        _, said = await child.communicate()
    finally:
        with suppress(ProcessLookupError):
            child.kill()
    if child.returncode:
        reason = said.decode(errors="replace").strip().rpartition("\n")[2]
        raise StoreUnavailable(reason or f"the backup ended with code {child.returncode}")
    return database_file(target, kind_in(target)), Manifest.read(target)


def install(folder: Path, sha256: str, data: Path, kind: Kind) -> None:
    """Replace a closed replica with the snapshot in ``folder``, converted to backend ``kind``.

    A crash leaves either the complete old replica or the complete snapshot. Raises StoreError,
    OSError.
    """
    source = kind_in(folder)
    file = database_file(folder, source)
    with file.open("rb") as reading:
        if hashlib.file_digest(reading, "sha256").hexdigest() != sha256:
            raise StoreUnavailable("the snapshot arrived damaged")
    with replacing(data, kind) as incoming:
        with closing(open_database(file, source)) as received:
            identity, counters = identity_of(received, folder)
            if source != kind:
                with closing(open_database(incoming, kind, create=True)) as converted:
                    received.read(lambda txn: copy_rows(txn, converted))
        if source == kind:
            file.replace(incoming)
        shutil.rmtree(data / REPLACED, ignore_errors=True)
        put_in_place(incoming, kind, identity, counters.head, keep_in=data / REPLACED)


if __name__ == "__main__":
    try:
        now_ms = SystemClock().now_ms()
        back_up(Path(sys.argv[1]), Path(sys.argv[2]), now_ms=now_ms, is_checked=False)
    except (StoreError, OSError) as error:
        sys.exit(str(error))
