"""Backup and restore of shards.

The backup has the layout of the data directory, without the shared log: ``shards.json``, and for
each shard an ordinary backup (storage.maintenance.backup) with its label. The shards are copied one
after the other, so each is one committed state, but not of the same moment.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from broker_ext.shards.directory import (
    LABEL,
    MANIFEST,
    NATS,
    Label,
    ShardsManifest,
    read_label,
    read_manifest,
    shard_directory,
)
from broker_ext.shards.layout import describe, label_of, mark_unfinished, shards_in
from storage.api.errors import StoreUnusable
from storage.disk.identity import Sidecar
from storage.disk.ownership import open_own
from storage.maintenance import backup
from storage.maintenance.files import (
    Step,
    database_file,
    files_in,
    keep,
    kind_in,
    locked,
    make_directory_for,
    must_not_be_a_backup,
    sidecar_file,
)
from storage.system.files import make_directory, sync_directory, write_file

T = TypeVar("T")

WORKSPACE: Final = "restoring"
_SHARDS: Final = "shard-*"


def back_up_shards(data: Path, target: Path, back_up: Callable[[Path, Path], T]) -> list[T]:
    """Copy all shards to a new directory, which appears when it is complete.

    back_up: copies one shard with its label to a new directory.
    Returns what it has returned for each shard. Raises as ``back_up``.
    """
    shards = shards_in(data)
    with backup.building_backup(target) as building:
        results = [back_up(shard, building / shard.name) for shard in shards]
        write_file(building / MANIFEST, (data / MANIFEST).read_bytes())
    return results


def shard_at(data: Path) -> Label | None:
    """Return the shard that belongs in a directory, even if that is gone. None = no shard does.

    Raises StoreUnusable.
    """
    data = data.absolute()
    if data.match(_SHARDS) and (manifest := read_manifest(data.parent)) is not None:
        for index in range(manifest.count):
            if shard_directory(data.parent, index) == data:
                return label_of(manifest, index)
    return read_label(data)


def restore_shard(
    source: Path, data: Path, label: Label, *, keep_in: Path | None, step: Step
) -> tuple[backup.Manifest, Path | None]:
    """Restore one shard. The others and the shared log stay as they are.

    source: a backup of all shards, or of this one.
    data: the directory of the shard.
    The other arguments, the result and the errors are those of ``backup.restore``.
    """
    if read_manifest(source) is not None:
        source = shard_directory(source, label.index)
    backup.Manifest.read(source)
    found = read_label(source)
    if found != label:
        what = "a broker without shards" if found is None else describe(found)
        reason = f"it is a backup of {what}, and {data} is {describe(label)}"
        raise StoreUnusable(str(source), reason)
    if not data.exists():
        make_directory_for(data.absolute().parent, data)
    restored = backup.restore(source, data, keep_in=keep_in, step=step)
    _write(data / LABEL, label)
    return restored


def restore_shards(
    source: Path, data: Path, *, keep_in: Path | None, step: Step
) -> tuple[list[backup.Manifest], Path | None]:
    """Restore all shards, without a shared log: the broker makes a new one.

    keep_in: a new directory for the shards and the log, or the store, that are there. None = refuse
        if there are any.
    Returns the manifest of each shard, and where the old files are, None = there were none.
    Raises as ``backup.restore``. Nothing is replaced before all shards are copied and verified.
    """
    sources, manifest = shards_in(source), read_manifest(source)
    assert manifest is not None, "the caller has looked"
    for shard in sources:
        backup.Manifest.read(shard)
    make_directory(data)
    for directory in (data, shard_directory(data, 0)):
        must_not_be_a_backup(directory)
    workspace = data / WORKSPACE
    with ExitStack() as held:
        held.enter_context(locked(data))
        shards = [path for path in data.glob(_SHARDS) if path.is_dir()]
        for shard in shards:
            held.enter_context(locked(shard))
        old = [*shards, *data.glob(NATS), *files_in(data)]
        if old and keep_in is None:
            reason = "it holds a broker's data already; --force sets that aside and goes on"
            raise StoreUnusable(str(data), reason)
        shutil.rmtree(workspace, ignore_errors=True)  # of a restore that was killed
        make_directory_for(data, workspace)
        held.callback(shutil.rmtree, workspace, ignore_errors=True)
        restored = [
            _stage(shard, workspace / shard.name, label_of(manifest, index), step)
            for index, shard in enumerate(sources)
        ]
        _set_aside(data, old, keep_in)
        for shard in sources:
            _move_store(workspace / shard.name, data / shard.name)
        sync_directory(data)
        _write(data / MANIFEST, manifest)
    return restored, keep_in if old else None


def _stage(source: Path, directory: Path, label: Label, step: Step) -> backup.Manifest:
    step(f"restoring shard {label.index}")
    make_directory_for(directory.parent, directory)
    restored, _ = backup.restore(source, directory, keep_in=None, step=step)
    _write(directory / LABEL, label)
    return restored


def _set_aside(data: Path, old: list[Path], keep_in: Path | None) -> None:
    """Mark a directory as unfinished, and then move its old content to ``keep_in``."""
    if not old or keep_in is None:
        mark_unfinished(data, "restore")
        return
    make_directory_for(data, keep_in)
    if (data / MANIFEST).exists():
        keep([data / MANIFEST], keep_in)
    mark_unfinished(data, "restore")
    for path in old:
        path.rename(keep_in / path.name)
    sync_directory(keep_in)


def _move_store(old: Path, new: Path) -> None:
    """Rename a data directory, so that its store does not look moved (storage.disk.identity)."""
    kind = kind_in(old)
    old.rename(new)
    file = sidecar_file(new, kind)
    if (sidecar := Sidecar.read(file)) is not None:
        replace(sidecar, path=str(database_file(new, kind).resolve())).write(file)


def _write(file: Path, content: ShardsManifest | Label) -> None:
    write_file(file, msgspec.json.encode(content) + b"\n", create=open_own)
