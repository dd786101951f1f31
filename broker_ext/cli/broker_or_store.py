"""Sends a command to the broker that serves a store or, if none runs, to the store itself."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, ParamSpec, Self

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoBroker
from broker_ext.cli.options import StoreOptions, at_store

P = ParamSpec("P")


class BrokerOrStore:
    """The target of a command. Without a broker, the first operation opens the store."""

    def __init__(self, store: StoreOptions) -> None:
        self._store = store
        self._offline: Any = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if self._offline is not None:
            self._offline.close()

    def ask(self, name: str, **arguments: Any) -> Any:
        """Carry out one operation. Raises CannotOperate."""
        if self._offline is None:
            try:
                return call(self._store.data, name, **arguments)
            except NoBroker:
                from broker_ext.cli.offline_store import OfflineStore  # noqa: PLC0415 - most of the broker

                self._offline = OfflineStore(self._store)
        return self._offline.ask(name, arguments)


def at_broker_or_store(
    command: Callable[Concatenate[BrokerOrStore, P], None],
) -> Callable[..., None]:
    """Give a command the options of a store, and hand it a BrokerOrStore."""

    @wraps(command)
    def run(store: StoreOptions, /, *args: P.args, **kwargs: P.kwargs) -> None:
        with BrokerOrStore(store) as target:
            command(target, *args, **kwargs)

    return at_store(run)
