"""Runs the operations of one command on the store or the shards of a stopped broker.

Opening a store upgrades it, and the release that wrote the store then refuses it. So as long as a
command only reads, the command reads a temporary copy of each store that has an older format.
"""

from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import typer

from broker_ext.admin.catalog import OPERATIONS
from broker_ext.cli.maintenance import as_one_line, show_step, warn_if_outdated
from broker_ext.cli.offline_store import OfflineStore
from broker_ext.cli.options import StoreOptions
from broker_ext.cli.stopped_shards import StoppedShards, stores_of_shards
from storage.api.errors import StoreError
from storage.rows.meta import FORMAT
from storage.upgrade.backups import readable_copy, stored_format


class StoppedStore:
    """Opens the store, or the stores of all shards, at the first operation."""

    def __init__(self, store: StoreOptions) -> None:
        self._store = store
        self._held = ExitStack()
        self._opened: OfflineStore | StoppedShards | None = None
        self._has_copy = False

    def ask(self, name: str, arguments: dict[str, Any]) -> Any:
        """Carry out one operation. Raises CannotOperate."""
        writes = OPERATIONS[name].writes and not arguments.get("dry_run")
        if writes and self._has_copy:
            self.close()
        if self._opened is None:
            self._opened = self._open(writes=writes)
        return self._opened.ask(name, arguments)

    def close(self) -> None:
        """Commit pending writes, close the stores, and delete the copies."""
        self._opened, self._has_copy = None, False
        self._held.close()

    def _open(self, *, writes: bool) -> OfflineStore | StoppedShards:
        warn_if_outdated(self._store.data)
        shards = stores_of_shards(self._store)
        stores = shards or [self._store]
        if not writes:
            stores = [self._copy(one) if _is_old(one.data) else one for one in stores]
        opened = StoppedShards(stores) if shards else OfflineStore(stores[0])
        self._held.callback(opened.close)
        return opened

    def _copy(self, store: StoreOptions) -> StoreOptions:
        typer.echo(f"{store.data} has an older format: reading a temporary copy", err=True)
        self._has_copy = True
        with as_one_line("try again"):
            scratch = Path(self._held.enter_context(TemporaryDirectory()))
            readable_copy(store.data, scratch, store.keys.read(), show_step)
        return store._replace(data=scratch)


def _is_old(data: Path) -> bool:
    try:
        return stored_format(data) < FORMAT
    except StoreError, OSError:  # opening the store reports the cause
        return False
