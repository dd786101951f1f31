"""Crash points: named steps at which a broker process kills itself.

The broker has no option for this, so a point is patched into the process before the broker starts.
The fault model is SIGKILL: only data that was written to the operating system survives.
"""

import functools
import os
import random
import resource
import signal
import socket
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker_ext.broker import Broker as Core
from broker_ext.connections.channel import Channel
from broker_ext.delivery import ledger
from broker_ext.delivery import window as outbound
from broker_ext.sessions import subscriber
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.wills import Wills
from storage.commit import committer
from storage.commit.committer import Committer
from storage.disk import lmdb as lmdb_store
from storage.disk import sqlite as sqlite_store
from storage.disk.lmdb import LmdbDatabase
from storage.disk.sqlite import SqliteDatabase
from storage.disk.store import DurableStore
from storage.engine import batch as engine
from storage.engine.consumers import journal
from storage.engine.deletion import compaction, watermarks
from storage.engine.deletion.removal import Removal
from storage.engine.indexing import index
from storage.engine.writer_state import WriterState
from storage.rows.blocks import Block

SIDECARS: Final = (".identity.json.new",)
DATABASES: Final = (".mdb.new", ".sqlite.new")


class _Fuse:
    """Kills the process on the nth call."""

    def __init__(self, count: int) -> None:
        self._left = count

    def __call__(self) -> None:
        self._left -= 1
        if self._left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def soon(self) -> None:
        """On the nth call, kill within two milliseconds, so that the next step is interrupted."""
        self._left -= 1
        if self._left == 0:
            delay_s = random.random() * 0.002  # noqa: S311 - no secret
            threading.Thread(target=self._after, args=[delay_s], daemon=True).start()

    @staticmethod
    def _after(delay_s: float) -> None:
        time.sleep(delay_s)
        os.kill(os.getpid(), signal.SIGKILL)


def _wrap(
    owner: Any,
    name: str,
    *,
    before: Callable[[], None] | None = None,
    after: Callable[[], None] | None = None,
) -> None:
    """Have ``before`` and ``after`` called around a method."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        if before is not None:
            before()
        result = original(*args, **kwargs)
        if after is not None:
            after()
        return result

    setattr(owner, name, wrapped)


def _wrap_work(end: Callable[[], None]) -> None:
    """Have ``end`` called at the end of each write transaction, before its commit."""
    for database in (LmdbDatabase, SqliteDatabase):
        original = database.write

        def write(
            self: Any, work: Callable[[Any], Any], _original: Any = original, **kwargs: Any
        ) -> Any:
            def and_then(txn: Any) -> Any:
                result = work(txn)
                end()
                return result

            return _original(self, and_then, **kwargs)

        database.write = write  # type: ignore[method-assign]


def _wrap_async(owner: Any, name: str, after: Callable[[], None]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    async def wrapped(*args: Any, **kwargs: Any) -> Any:
        result = await original(*args, **kwargs)
        after()
        return result

    setattr(owner, name, wrapped)


def _wrap_replace(
    ends: tuple[str, ...],
    *,
    before: Callable[[], None] | None = None,
    after: Callable[[], None] | None = None,
) -> None:
    """Call ``before`` and ``after`` around the renaming of a file with one of these suffixes."""
    original = Path.replace

    def replace(self: Path, target: str | Path) -> Path:
        ours = self.name.endswith(ends)
        if ours and before is not None:
            before()
        result = original(self, target)
        if ours and after is not None:
            after()
        return result

    Path.replace = replace  # type: ignore[method-assign, assignment]


def _arm_sidecar(fuse: _Fuse, *, before: bool) -> None:
    """Crash around the second write of the sidecar file, which follows the commit at startup."""
    committed = [False]

    def commit() -> None:
        committed[0] = True

    def when_committed() -> None:
        if committed[0]:
            fuse()

    for database in (LmdbDatabase, SqliteDatabase):
        _wrap(database, "write", after=commit)
    if before:
        _wrap_replace(SIDECARS, before=when_committed)
    else:
        _wrap_replace(SIDECARS, after=when_committed)


def _arm_operation(fuse: _Fuse, name: str) -> None:
    """Crash in the middle of a batch, after an operation is applied and before the commit."""
    for kind, apply in list(engine._OPERATIONS.items()):
        if kind.__name__ == name:

            def applied(*args: Any, _apply: Any = apply) -> Any:
                result = _apply(*args)
                fuse()
                return result

            engine._OPERATIONS[kind] = applied
            return
    raise KeyError(name)


def shrink_engine_limits(set_attribute: Callable[[Any, str, int], None]) -> None:
    """Lower the limits that shape stored rows. All replicas of a cluster need the same limits."""
    set_attribute(journal, "CAPACITY_BYTES_MIN", 4 << 10)
    set_attribute(journal, "ROW_CONSUMERS", 2)
    set_attribute(compaction, "YOUNG_BLOCKS_MAX", 2)
    for name in ("ROW_WATERMARKS", "MERGE_WATERMARKS", "OPEN_BYTES"):
        set_attribute(watermarks, name, 2)


def make_small(window: int) -> None:
    """Shrink sizes and intervals, so that rare events occur within the second that a process runs.

    LMDB's map grows, SQLite checkpoints, the history is pruned, packet ids are reused, and sessions
    fall behind the cache of recent messages. ``window`` sets ``max_inflight``.
    """
    lmdb_store.MAP_BYTES = 1 << 20  # type: ignore[misc]
    sqlite_store.CHECKPOINT_BYTES = 256 << 10  # type: ignore[misc]
    committer.RECENT_BYTES_MAX = 64 << 10  # type: ignore[misc]
    outbound.PACKET_IDS = 500  # type: ignore[misc]
    ledger.ROW_MAX = 16  # type: ignore[misc]
    subscriber.AHEAD_MIN = 2 * window  # type: ignore[misc]
    shrink_engine_limits(setattr)
    original = Core.__init__

    def init(self: Core, store: Any, settings: Any, *rest: Any) -> None:
        for name, value in (
            ("prune_interval_s", 0.1),
            ("checkpoint_interval_s", 0.1),
            ("will_recovery_delay_s", 0.2),
            ("max_inflight", window),
        ):
            object.__setattr__(settings, name, value)
        original(self, store, settings, *rest)

    Core.__init__ = init  # type: ignore[method-assign]


class Point(NamedTuple):
    """A crash point. The process dies on its nth pass, where n is drawn from 1 to ``most``."""

    most: int
    arm: Callable[[_Fuse], None]


def _before(owner: Any, name: str) -> Callable[[_Fuse], None]:
    return lambda fuse: _wrap(owner, name, before=fuse)


def _after(owner: Any, name: str) -> Callable[[_Fuse], None]:
    return lambda fuse: _wrap(owner, name, after=fuse)


def _operation(name: str, most: int) -> tuple[str, Point]:
    return f"op.{name}", Point(most, lambda fuse: _arm_operation(fuse, name))


POINTS: Final[dict[str, Point]] = {
    "append.after": Point(40, _after(WriterState, "append")),
    "journal.after": Point(60, _after(journal.Journal, "save")),
    "compact.indexed": Point(20, _after(index.FilterIndex, "add")),
    "compact.released": Point(10, _after(index.FilterIndex, "release")),
    "compact.rewriting": Point(2, _before(Block, "keeping")),
    "compact.deleted": Point(10, _before(Removal, "_leave_gap")),
    "compact.committing": Point(4, lambda fuse: _wrap(watermarks, "fold", after=fuse.soon)),
    "commit.before": Point(60, _wrap_work),
    "commit.during": Point(60, lambda fuse: _wrap_work(fuse.soon)),
    "commit.after": Point(60, _after(DurableStore, "_commit")),
    "completion.before": Point(60, _before(Committer, "_done")),
    "completion.after": Point(60, _after(Committer, "_done")),
    "flush.before": Point(120, _before(Channel, "flush")),
    "flush.after": Point(120, _after(Channel, "flush")),
    "takeover.after": Point(2, _after(Registry, "leave")),
    "will.after": Point(2, _after(Wills, "_publish")),
    "create.before": Point(1, lambda fuse: _wrap_replace(DATABASES, before=fuse)),
    "create.after": Point(1, lambda fuse: _wrap_replace(DATABASES, after=fuse)),
    "boot.before-first-sidecar": Point(1, lambda fuse: _wrap_replace(SIDECARS, before=fuse)),
    "boot.before-sidecar": Point(1, lambda fuse: _arm_sidecar(fuse, before=True)),
    "boot.after-sidecar": Point(1, lambda fuse: _arm_sidecar(fuse, before=False)),
    "grow.before": Point(2, _before(LmdbDatabase, "_set_map_bytes")),
    "grow.after": Point(2, _after(LmdbDatabase, "_set_map_bytes")),
    "checkpoint.before": Point(3, _before(SqliteDatabase, "checkpoint")),
    "checkpoint.during": Point(
        3, lambda fuse: _wrap(SqliteDatabase, "checkpoint", before=fuse.soon)
    ),
    "checkpoint.after": Point(3, _after(SqliteDatabase, "checkpoint")),
    "stop.drained": Point(1, lambda fuse: _wrap_async(Core, "_drain", fuse)),
    **dict(
        _operation(name, most)
        for name, most in {
            "Acquire": 6,
            "AdvanceMany": 60,
            "Advance": 10,
            "Subscribe": 4,
            "Unsubscribe": 2,
            "Detach": 5,
            "Retain": 8,
            "Prune": 3,
            "StoreWill": 3,
            "DropWill": 2,
            "Expire": 3,
        }.items()
    ),
}


def points_of(store: str, *, is_new: bool) -> list[str]:
    """Give the points that can be reached. is_new: the database is not there yet."""
    if is_new:
        return ["create.before", "create.after", "boot.before-sidecar", "boot.after-sidecar"]
    not_here = ("create.", {"lmdb": "checkpoint.", "sqlite": "grow."}[store])
    return [point for point in POINTS if not point.startswith(not_here)]


def arm(point: str, nth: int) -> None:
    """Have this process killed when it takes the step for the nth time. "" = never."""
    if point:
        POINTS[point].arm(_Fuse(nth))


def fill_the_disk_now_and_then(data: Path, port: int) -> None:
    """Simulate a full disk at random times, by limiting the size of this process's files.

    The simulation begins when the broker listens, because a broker does not start on a full disk.
    """
    threading.Thread(target=_fill, args=[data, port], daemon=True).start()


def _fill(data: Path, port: int) -> None:
    rng = random.Random()  # noqa: S311 - no secret
    _, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                break
        time.sleep(0.01)
    while True:
        sizes = [path.stat().st_size for path in data.glob("*") if path.is_file()]
        room = rng.choice((0, 1, 5_000, 100_000))
        resource.setrlimit(resource.RLIMIT_FSIZE, (max(sizes, default=0) + room, hard))
        time.sleep(rng.uniform(0.02, 0.3))
        resource.setrlimit(resource.RLIMIT_FSIZE, (hard, hard))
        time.sleep(rng.uniform(0.02, 0.3))
