"""The interface of the replicated log, kept small so that JetStream could be replaced."""

from collections.abc import Callable
from typing import NamedTuple, Protocol


class LogEnds(NamedTuple):
    """The numbers of the oldest and newest record. In an empty log, ``first`` is ``last + 1``."""

    first: int
    last: int


class Log(Protocol):
    """A log of records that are numbered 1, 2, 3, ... Only the oldest records may be deleted.

    ``append`` and ``look`` are called in the store's commit thread, and block until the log answers
    or a few seconds have passed. All other methods are called in the event loop.
    """

    record_bytes_max: int

    def append(self, before: int, record: bytes) -> bool:
        """Append a record, provided that the log still ends with record number ``before``.

        Of two writers that state the same number, only one succeeds. True means that a majority of
        the servers has the record on disk. False means that the record was refused or the outcome
        is unknown, so the caller must ``look`` before doing anything else.
        """
        ...

    def look(self, number: int) -> bytes | None:
        """Like ``entry``, but blocking, for the commit thread."""
        ...

    async def ends(self) -> LogEnds:
        """Ask the log's leader for the first and last record number. Raises StoreUnavailable."""
        ...

    async def entry(self, number: int) -> bytes | None:
        """Fetch a record from the log's leader. Raises StoreUnavailable.

        Returns None if the record does not exist yet, or was deleted.
        """
        ...

    async def read_on(self, after: int) -> list[bytes]:
        """Fetch the records that follow ``after`` from any server. Raises StoreUnavailable.

        The list is empty if that server does not have the next record.
        """
        ...

    async def heartbeat(self, heartbeat: bytes) -> None:
        """Broadcast a heartbeat to the nodes that are listening.

        Safety must never depend on heartbeats, which may be lost, late, repeated or wrong.
        """
        ...

    async def listen(self, heard: Callable[[bytes], None]) -> None:
        """Call ``heard`` with every heartbeat from now on, including this node's heartbeats."""
        ...

    async def close(self) -> None:
        """Disconnect from the engine. Idempotent."""
        ...
