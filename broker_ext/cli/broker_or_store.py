"""Sends a command to the broker that serves a store or, if none runs, to the store itself."""

from collections.abc import Callable
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Self

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoBroker
from broker_ext.cli.options import StoreOptions, at_store
from broker_ext.cli.printing import missing_shards, warn_if_incomplete


class BrokerOrStore:
    """Runs admin operations on the running broker, or else directly on its store.

    If no broker runs, the first operation opens the store, or the stores of all shards.
    """

    def __init__(self, store: StoreOptions) -> None:
        self.data = store.data
        self._store = store
        self._offline: Any = None
        self._missing: set[int] = set()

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

    @property
    def is_stopped(self) -> bool:
        """Whether an operation has found no running broker."""
        return self._offline is not None

    def ask(self, name: str, **arguments: Any) -> Any:
        """Carry out one operation. Raises CannotOperate."""
        if self._offline is None:
            try:
                return self._checked(call(self._store.data, name, **arguments))
            except NoBroker:
                from broker_ext.cli.stopped_store import StoppedStore  # noqa: PLC0415 - slow

                self._offline = StoppedStore(self._store)
        return self._offline.ask(name, arguments)

    def _checked(self, result: Any) -> Any:
        """Return a result, after warning about missing shards that were not reported before."""
        if missing := missing_shards(result) - self._missing:
            self._missing |= missing
            warn_if_incomplete(result)
        return result


def at_broker_or_store[**P](
    command: Callable[Concatenate[BrokerOrStore, P], None],
) -> Callable[..., None]:
    """Decorate a command like ``at_store``, but pass a BrokerOrStore as its first argument."""

    @wraps(command)
    def run(store: StoreOptions, /, *args: P.args, **kwargs: P.kwargs) -> None:
        with BrokerOrStore(store) as target:
            command(target, *args, **kwargs)

    return at_store(run)
