"""Helpers for commands that work on the files of a sharded data directory.

No broker may start on a half-built directory. So while `split` or `restore` runs, ``shards.json``
contains only the command's name. A final rename replaces that file with the real *manifest*, which
has the broker's id and the number of shards. A *label* is the file that identifies one shard's
directory.
"""

import json
from pathlib import Path

from broker_ext.shards.directory import (
    MANIFEST,
    ShardLabel,
    ShardsManifest,
    check_layout,
    read_label,
    read_manifest,
    shard_directory,
)
from storage.api.errors import StoreUnusable
from storage.disk.identity import read_json
from storage.disk.ownership import open_own
from storage.system.files import write_file


def mark_unfinished(data: Path, command: str) -> None:
    """Keep brokers out of a directory until its manifest is written. Raises OSError."""
    write_file(data / MANIFEST, f"{json.dumps({'unfinished': command})}\n", create=open_own)


def is_unfinished(data: Path, command: str) -> bool:
    """Return whether a command has begun to fill a directory, and has not finished."""
    try:
        return read_json(data / MANIFEST) == {"unfinished": command}
    except OSError, ValueError:
        return False


def label_of(manifest: ShardsManifest, index: int) -> ShardLabel:
    """Return the label that one shard of a broker has."""
    return ShardLabel(manifest.id, index, manifest.count)


def describe(label: ShardLabel) -> str:
    """Name a shard, for an error."""
    return f"shard {label.index} of {label.count} of the broker {label.id}"


def shards_in(data: Path) -> list[Path]:
    """Return the directories of the shards, or an empty list if ``data`` is not sharded.

    Raises StoreUnusable if a directory is missing, or belongs to a different shard.
    """
    manifest = read_manifest(data)
    if manifest is None:
        return []
    check_layout(data, manifest.count)
    return [shard_directory(data, index) for index in range(manifest.count)]


def must_not_be_sharded(data: Path, advice: str) -> None:
    """Raise StoreUnusable if ``data`` belongs to a sharded broker or to one of its shards."""
    if (manifest := read_manifest(data)) is not None:
        raise StoreUnusable(str(data), f"it holds {manifest.count} shards: {advice}")
    if (label := read_label(data)) is not None:
        raise StoreUnusable(str(data), f"it is {describe(label)}: {advice}")
