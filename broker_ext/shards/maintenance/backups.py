"""Backup and restore of a sharded broker.

The backup has the layout of the data directory: ``shards.json``, an ordinary backup
(storage.maintenance.backup) and the identifying file ``shard.json`` (the *label*) for each shard,
and the shared log if the broker was stopped (``log_copy``). The shards are copied in turn, so each
copy is consistent, but the copies are from different moments.

The directory of a shard or of the log may be a mount point. So a restore builds the new files, and
sets aside the old files, inside each of these directories.
"""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import msgspec

from broker_ext.shards.directory import (
    LABEL,
    LOG,
    MANIFEST,
    NATS,
    WORKSPACE,
    ShardLabel,
    ShardsManifest,
    has_store,
    read_label,
    read_manifest,
    shard_directory,
    write_label,
)
from broker_ext.shards.log.states import POSITION, LogPosition
from broker_ext.shards.maintenance.layout import describe, label_of, mark_unfinished, shards_in
from broker_ext.shards.maintenance.log_copy import back_up_log, restore_log
from storage.api.errors import StoreCorrupt, StoreError, StoreUnusable
from storage.disk.identity import Sidecar, new_identity
from storage.disk.ownership import open_own
from storage.engine import states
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
    open_database,
    sidecar_file,
)
from storage.rows.kv import WriteTxn
from storage.rows.meta import StoreCounters
from storage.system.files import make_directory, rename, sync_directory, write_file
from storage.system.paths import exists, is_dir, matching

_SHARDS: Final = "shard-*"


def back_up_shards[T](
    data: Path, target: Path, back_up: Callable[[Path, Path], T], without_log: Callable[[], None]
) -> tuple[list[T], dict[Path, str]]:
    """Copy all shards to a new directory, which appears only when it is complete.

    A missing or corrupt store is represented by an empty store, unless no store can be copied.
    Other errors of ``back_up`` are raised. Returns each shard's result of ``back_up``, and the
    reason for each empty store.

    back_up: copies one shard with its label to a new directory.
    without_log: is called before the shards are copied, if the backup cannot include the log.
    """
    shards = shards_in(data)
    with backup.building_backup(target) as building:
        if not back_up_log(data, building):
            without_log()
        results: dict[Path, T] = {}
        failed: dict[Path, StoreError] = {}
        for shard in shards:
            try:
                results[shard] = back_up(shard, building / shard.name)
            except (StoreCorrupt, StoreUnusable) as error:
                if has_store(shard) and not isinstance(error, StoreCorrupt):
                    raise
                failed[shard] = error
        if not results:
            raise failed[shards[0]]
        for shard in failed:
            with _empty(shard, shards.index(shard), next(iter(results)), building) as source:
                results[shard] = back_up(source, building / shard.name)
        write_file(building / MANIFEST, (data / MANIFEST).read_bytes())
    return [results[shard] for shard in shards], {one: str(why) for one, why in failed.items()}


@contextmanager
def _empty(shard: Path, index: int, model: Path, scratch: Path) -> Iterator[Path]:
    """Yield a temporary shard directory whose empty store uses the same backend as ``model``."""
    manifest, kind = read_manifest(shard.parent), kind_in(model)
    assert manifest is not None, "it has shards"
    label = label_of(manifest, index)

    def first(txn: WriteTxn) -> None:
        new_identity().write(txn)
        StoreCounters().write(txn)
        # Without a log id and generation, the shard counts as restored, and will copy the state of
        # another shard.
        states.put(txn, POSITION.put(LogPosition(label.index, label.count, "", "")))

    with TemporaryDirectory(dir=scratch) as name:
        empty = Path(name)
        file, like = database_file(empty, kind), database_file(model, kind)
        with closing(open_database(file, kind, create=True, like=like)) as database:
            database.write(first)
        _write(empty / LABEL, label)
        yield empty


def shard_at(data: Path) -> ShardLabel | None:
    """Return the label of the shard that belongs at a path, or None. Raises StoreUnusable.

    The directory itself need not exist.
    """
    data = data.absolute()
    if data.match(_SHARDS) and (manifest := read_manifest(data.parent)) is not None:
        for index in range(manifest.count):
            if shard_directory(data.parent, index) == data:
                return label_of(manifest, index)
    return read_label(data)


def restore_shard(
    source: Path,
    data: Path,
    label: ShardLabel,
    *,
    keep_in: Path | None,
    step: Step,
    renew_old: backup.Renew | None = None,
) -> tuple[backup.Manifest, Path | None]:
    """Restore one shard, and leave the other shards and the shared log unchanged.

    source: a backup of all shards, or of this shard.
    data: the directory of the shard.

    The other arguments, the result and the errors are the same as for ``backup.restore``.
    """
    if read_manifest(source) is not None:
        source = shard_directory(source, label.index)
    backup.Manifest.read(source)
    found = read_label(source)
    if found != label:
        what = "a broker without shards" if found is None else describe(found)
        reason = f"it is a backup of {what}, and {data} is {describe(label)}"
        raise StoreUnusable(str(source), reason)
    if not exists(data):
        make_directory_for(data.absolute().parent, data)
    restored = backup.restore(source, data, keep_in=keep_in, step=step, renew_old=renew_old)
    _write(data / LABEL, label)
    return restored


def restore_shards(
    source: Path,
    data: Path,
    *,
    keep_as: str | None,
    step: Step,
    renew_old: backup.Renew | None = None,
) -> tuple[list[backup.Manifest], list[Path]]:
    """Restore all shards and their log. If the backup has no log, the next start creates it.

    Nothing is replaced until everything is copied and verified. Returns each shard's manifest, and
    the directories with the old files. The errors are the same as for ``backup.restore``.

    keep_as: the name of the subdirectories that receive existing stores and the existing log. With
        None, the restore is refused if such data exists.
    renew_old: is passed to ``backup.restore``.
    """
    sources, manifest = shards_in(source), read_manifest(source)
    assert manifest is not None, "the caller has looked"
    for shard in sources:
        backup.Manifest.read(shard)
    make_directory(data)
    for directory in (data, shard_directory(data, 0)):
        must_not_be_a_backup(directory)
    with ExitStack() as held:
        held.enter_context(locked(data))
        parts = [path for path in (*sorted(matching(data, _SHARDS)), data / NATS) if is_dir(path)]
        for directory in parts:
            held.enter_context(locked(directory))
        old = [directory for directory in (data, *parts) if _has_content(directory)]
        if old and keep_as is None:
            reason = "it holds a broker's data already; --force moves that data to replaced-<time>"
            raise StoreUnusable(str(data), reason)
        restored = []
        for index, shard in enumerate(sources):
            step(f"restoring shard {index}")
            workspace = _workspace_in(data / shard.name, held)
            copy, _ = backup.restore(shard, workspace, keep_in=None, step=step, renew_old=renew_old)
            restored.append(copy)
        if is_with_log := exists(source / NATS):
            step("restoring the shared log")
            restore_log(source, _workspace_in(data / NATS, held))
        kept = _set_aside(data, old, keep_as or "")
        for index in range(manifest.count):
            _move_store_up(shard_directory(data, index))
            write_label(data, manifest, index)
        if is_with_log:
            rename(data / NATS / WORKSPACE / LOG, data / NATS / LOG)
        _write(data / MANIFEST, manifest)
    return restored, kept


def _has_content(directory: Path) -> bool:
    return bool(files_in(directory)) or exists(directory / LOG)


def _workspace_in(directory: Path, held: ExitStack) -> Path:
    """Create an empty workspace in ``directory``, which is removed when ``held`` closes.

    A missing ``directory`` is created too, and is removed again if it stays empty.
    """
    if not exists(directory):
        make_directory_for(directory.parent, directory)
        held.callback(_remove_if_empty, directory)
    workspace = directory / WORKSPACE
    shutil.rmtree(workspace, ignore_errors=True)  # left by a restore that was killed
    make_directory_for(directory, workspace)
    held.callback(shutil.rmtree, workspace, ignore_errors=True)
    return workspace


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):  # it is not empty
        directory.rmdir()


def _set_aside(data: Path, old: list[Path], keep_as: str) -> list[Path]:
    """Move the old data into ``keep_as`` subdirectories, and return those subdirectories.

    Also marks ``data`` as unfinished. All files are linked into their new place before any file is
    removed, so a kill cannot separate the files of one store.
    """
    kept = []
    for directory in dict.fromkeys([data, *old] if old else []):
        files = [*files_in(directory), *matching(directory, LABEL), *matching(directory, MANIFEST)]
        if files:
            keep(files, directory / keep_as)
            kept.append(directory / keep_as)
    mark_unfinished(data, "restore")
    for directory in old:
        for file in files_in(directory):
            file.unlink()
        if exists(directory / LOG):
            make_directory_for(directory, directory / keep_as)
            rename(directory / LOG, directory / keep_as / LOG)
            kept.append(directory / keep_as)
        sync_directory(directory)
    return kept


def _move_store_up(directory: Path) -> None:
    """Move a restored store from its workspace into ``directory``.

    The path in the sidecar is updated, or the store would count as moved (storage.disk.identity).
    """
    kind = kind_in(directory / WORKSPACE)
    for path in files_in(directory / WORKSPACE):
        path.rename(directory / path.name)
    file = sidecar_file(directory, kind)
    if (sidecar := Sidecar.read(file)) is not None:
        replace(sidecar, path=str(database_file(directory, kind).resolve())).write(file)


def _write(file: Path, content: ShardsManifest | ShardLabel) -> None:
    write_file(file, msgspec.json.encode(content) + b"\n", create=open_own)
