"""Publishes the events ``connected`` and ``disconnected``, in pairs even across a crash.

The store has a journal of the connections whose ``connected`` event has no ``disconnected`` event
yet. Connections that are in the journal at start died with the broker, and get that event then.

Each batch adds one journal row for all its changes, because a row per connection would make a
device's wake-up about 10 % more expensive. From time to time, one row with all open connections
replaces the other rows.

While events are suspended (a gap, see ``events.publisher``), the journal keeps the connections that
subscribers believe to be open. After the gap, subscribers get ``disconnected`` for the connections
that have closed, and ``connected`` for new connections that are still open.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from broker_ext.events.publisher import EventPublisher
from broker_ext.metrics.events import text_of
from storage.api import DropState, StateKind
from storage.api.errors import StoreUnavailable
from storage.commit.policy import Wait
from storage.rows.kv import U64

JOURNAL: Final = StateKind[dict[bytes, bytes | None]](b"\x00online\x00", dict[bytes, bytes | None])
"""The rows of the journal. Their keys end with a serial number."""
ROWS_MIN: Final = 64
CONNECTIONS_A_ROW: Final = 16
"""The journal is compacted at ROWS_MIN rows, plus one row per CONNECTIONS_A_ROW connections."""
CRASH: Final = "crash"
"""The reason of ``disconnected`` for a connection that ended with the broker or its node."""
ID_BYTES: Final = 8
"""A connection's id consists of the first bytes of its incarnation."""

_GAP: Final = b"gap"
"""The journal key that marks a gap in progress. The value is the gap's reason."""
_END: Final = b"\0"
"""Follows the client id in the journal value of a closed connection. Then comes the reason, and
after a crash another _END and the kind of session."""


class Presence:
    """Publishes the start and the end of each connection."""

    def __init__(self, publisher: EventPublisher) -> None:
        self._publisher = publisher
        self._committer = publisher.committer
        self._open: dict[bytes, bytes] = {}
        """The journal's content: the client id, by connection id, of each announced connection."""
        self._untold: dict[bytes, tuple[bytes, dict[str, object], int]] = {}
        """Client id, fields and time of each open connection that has begun during a gap."""
        self._changes: dict[bytes, bytes | None] = {}
        """The next journal row. A value of None deletes its key."""
        self._rows: list[bytes] = []
        self._last_row = 0
        publisher.on_collect, publisher.on_gap = self._write, self._gap_changed

    async def recover(self, states: Iterable[bytes]) -> list[bytes]:
        """Publish ``disconnected`` for connections that the last run left open. Raises StoreError.

        Returns the client ids of the clean sessions that ended with that run.
        """
        self._rows, store = JOURNAL.among(states), self._committer.store
        left: dict[bytes, bytes | None] = {}
        for row in await asyncio.gather(*(JOURNAL.read(store, key) for key in self._rows)):
            left |= row or {}  # `amqtt-durable check` reports a damaged row
        gap_reason = left.pop(_GAP, None)
        journal = {key: value for key, value in left.items() if value is not None}
        crashed = [key for key, value in journal.items() if _END not in value]
        owners = await asyncio.gather(
            *(self._committer.store.owner(journal[key]) for key in crashed), return_exceptions=True
        )
        clean_sessions = []
        for key, owner in zip(crashed, owners, strict=True):
            if owner is None:
                clean_sessions.append(journal[key])
            session = b"transient" if owner is None else b"persistent"
            journal[key] = _END.join((journal[key], CRASH.encode(), session))
        self._drop_rows()
        for key, value in journal.items():
            self._note(key, value)
        if gap_reason:
            self._publisher.begin_gap(gap_reason.decode())
        else:
            self._catch_up()
        return clean_sessions

    async def connected(
        self, client_id: bytes, incarnation: bytes, fields: dict[str, object]
    ) -> None:
        """Publish ``connected`` and wait for its commit, before CONNACK is sent.

        Raises StoreUnavailable. The caller must call ``disconnected`` later, even after an error.
        """
        # Fail early, or the events of repeated connection attempts would pile up.
        if self._committer.failing_since is not None:
            raise StoreUnavailable("the store cannot write")
        now_ms = self._committer.clock.now_ms()
        if self._publish_begin(incarnation[:ID_BYTES], client_id, fields, now_ms):
            await self._committer.barrier(fails_if_full=True)

    def disconnected(self, incarnation: bytes, reason: str) -> None:
        """Publish ``disconnected``, if ``connected`` was published for the connection."""
        connection_id = incarnation[:ID_BYTES]
        self._untold.pop(connection_id, None)
        if (client_id := self._open.get(connection_id)) is not None:
            self._publish_end(connection_id, client_id + _END + reason.encode())

    def _publish_begin(
        self, connection_id: bytes, client_id: bytes, fields: dict[str, object], at_ms: int
    ) -> bool:
        """Publish ``connected``, or postpone it during a gap. Return whether it was published."""
        names = {"client_id": text_of(client_id), "connection": connection_id.hex()}
        is_published = self._publisher.add("connected", client_id, names | fields, at_ms=at_ms)
        if self._publisher.gap_reason:
            self._untold[connection_id] = client_id, fields, at_ms
        else:
            self._note(connection_id, client_id)
        return is_published

    def _publish_end(self, connection_id: bytes, ended: bytes) -> None:
        """Publish ``disconnected``, or postpone it during a gap.

        ended: the connection's journal value, in the format that ``_END`` describes.
        """
        client_id, *about = ended.split(_END)
        fields: dict[str, object] = {"client_id": text_of(client_id)}
        fields["connection"] = connection_id.hex()
        fields |= zip(("reason", "session"), map(bytes.decode, about), strict=False)
        self._publisher.add("disconnected", client_id, fields)
        self._note(connection_id, ended if self._publisher.gap_reason else None)

    def _gap_changed(self) -> None:
        self._note(_GAP, self._publisher.gap_reason.encode() or None)
        if not self._publisher.gap_reason:
            self._catch_up()

    def _catch_up(self) -> None:
        """Publish the postponed events, with each ``disconnected`` before any ``connected``."""
        for connection_id, value in list(self._open.items()):
            if _END in value:
                self._publish_end(connection_id, value)
        untold, self._untold = self._untold, {}
        for connection_id, about in untold.items():
            self._publish_begin(connection_id, *about)

    def _note(self, key: bytes, value: bytes | None) -> None:
        """Set a journal value with the open batch, or delete the key if the value is None."""
        if value is None:
            self._open.pop(key, None)
        else:
            self._open[key] = value
        self._changes[key] = value
        self._committer.join(self._publisher, Wait.BRIEFLY)

    def _write(self) -> None:
        """Write the journal's changes to the closing batch, which contains the matching events."""
        if not self._changes:
            return
        changes, self._changes = self._changes, {}
        if not self._open or len(self._rows) >= ROWS_MIN + len(self._open) // CONNECTIONS_A_ROW:
            self._drop_rows()
            changes = dict(self._open)
        if changes:
            self._last_row += 1
            self._rows.append(JOURNAL.prefix + U64.pack(self._last_row))
            self._committer.submit(JOURNAL.put(changes, self._rows[-1]))

    def _drop_rows(self) -> None:
        for key in self._rows:
            self._committer.submit(DropState(key))
        self._rows = []
