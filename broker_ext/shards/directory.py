"""The data directory of a sharded broker, and the checks that come before a store is opened.

shards.json          the id of this broker's shards, and their number
shard-0/, shard-1/   an ordinary data directory each, with a ``shard.json`` that names it
nats/                the shared log, if the broker runs its own nats-server
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from storage.api.errors import StoreUnusable
from storage.system.files import make_directory, write_file

MANIFEST: Final = "shards.json"
LABEL: Final = "shard.json"
NATS: Final = "nats"
FORMAT: Final = 1


class Manifest(msgspec.Struct, frozen=True):
    """The content of ``shards.json``.

    id: a random name, which all shards of one broker have in their labels.
    """

    id: str
    count: int
    format: int = FORMAT


class Label(msgspec.Struct, frozen=True):
    """The content of ``shard.json``."""

    id: str
    index: int
    count: int


T = TypeVar("T", Manifest, Label)


def shard_directory(data: Path, index: int) -> Path:
    """Return the data directory of one shard."""
    return data / f"shard-{index}"


def read_manifest(data: Path) -> Manifest | None:
    """Return the manifest, None = the directory has no shards. Raises StoreUnusable."""
    return _read(data / MANIFEST, Manifest)


def read_label(directory: Path) -> Label | None:
    """Return the label, None = the directory is not that of a shard. Raises StoreUnusable."""
    return _read(directory / LABEL, Label)


def _read(file: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.json.decode(file.read_bytes(), type=kind)
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (OSError, msgspec.DecodeError) as error:
        raise StoreUnusable(str(file), f"it cannot be read: {error}") from error


def write_layout(data: Path, count: int) -> Manifest:
    """Label the directories of new shards. The manifest is written last. Raises OSError."""
    manifest = Manifest(os.urandom(8).hex(), count)
    for index in range(count):
        directory = shard_directory(data, index)
        make_directory(directory)
        _write(directory / LABEL, Label(manifest.id, index, count))
    _write(data / MANIFEST, manifest)
    return manifest


def _write(file: Path, content: Manifest | Label) -> None:
    write_file(file, f"{msgspec.json.encode(content).decode()}\n")
