"""Lets commands such as `forget` and `outbox` work on shards while their broker is stopped.

The command opens every shard's store, and merges the results in the same way as the supervisor.
"""

import asyncio
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

from broker_ext.admin.all_shards.operations import merged
from broker_ext.admin.all_shards.shard_set import ShardSet
from broker_ext.cli.maintenance import as_one_line
from broker_ext.cli.offline_store import OfflineStore
from broker_ext.cli.options import StoreOptions
from broker_ext.shards.directory import check_layout, read_manifest, shard_directory
from storage.system.clock import SystemClock


def stores_of_shards(store: StoreOptions) -> list[StoreOptions]:
    """Return the store of each shard, or [] if there are no shards. Raises CannotOperate."""
    with as_one_line():
        manifest = read_manifest(store.data)
        if manifest is None:
            return []
        check_layout(store.data, manifest.count)
    directories = (shard_directory(store.data, index) for index in range(manifest.count))
    return [store._replace(data=directory) for directory in directories]


class _StoreLink:
    """The ``ShardLink`` to an open store.

    thread: Runs the store's event loop, which cannot be nested in the caller's event loop.
    """

    def __init__(self, store: OfflineStore, thread: ThreadPoolExecutor) -> None:
        self._store = store
        self._thread = thread

    async def call(self, name: str, arguments: Mapping[str, Any]) -> Any:
        return await asyncio.wrap_future(self._thread.submit(self._store.ask, name, {**arguments}))


class StoppedShards:
    """Runs admin operations on the stores of stopped shards, in place of a supervisor."""

    def __init__(self, stores: list[StoreOptions]) -> None:
        """Open all stores before any store can be changed. Raises CannotOperate."""
        links: list[_StoreLink] = []
        with ExitStack() as opened:
            thread = opened.enter_context(ThreadPoolExecutor(1))
            for options in stores:
                store = thread.submit(OfflineStore, options).result()
                opened.callback(_close, store, thread)
                links.append(_StoreLink(store, thread))
            self._opened = opened.pop_all()
        self._shards = ShardSet(links, SystemClock())

    def ask(self, name: str, arguments: dict[str, Any]) -> Any:
        """Carry out one operation. Raises CannotOperate."""
        return asyncio.run(merged(name, self._shards, arguments))

    def close(self) -> None:
        """Commit pending writes, close the stores, and unlock their directories."""
        self._opened.close()


def _close(store: OfflineStore, thread: ThreadPoolExecutor) -> None:
    thread.submit(store.close).result()
