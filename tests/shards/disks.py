"""Small disks for data directories. They need the namespaces of ``network.isolate``."""

import shutil
import subprocess
from contextlib import contextmanager, suppress

SIZE = "400m"
"""The size of each tmpfs, which takes that much memory when it is full."""


@contextmanager
def mounted(directory):
    directory.mkdir(exist_ok=True)
    subprocess.run(
        ["mount", "-t", "tmpfs", "-o", f"size={SIZE},mode=700", "tmpfs", directory], check=True
    )
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


@contextmanager
def filled(directory):
    """Another program takes all free space of a disk."""
    ballast = directory / "ballast"
    with suppress(OSError), ballast.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 20))
    try:
        yield
    finally:
        ballast.unlink()


def empty(directory):
    """Delete what is in a directory, which may be a mount point."""
    for path in directory.iterdir():
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()
