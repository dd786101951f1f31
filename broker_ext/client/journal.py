"""The SQLite file in which a backend keeps its commands, so that they survive its own crash.

A command is *queued* until it has a packet id, *sent* until its PUBREC, and then *accepted*. It is
*open* until it has an outcome, which may come before the PUBREC.
"""

from __future__ import annotations

import os
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple

from broker_ext.client.command import CommandState, CommandStatus
from broker_ext.client.errors import JournalError

FORMAT: Final = 1
_APPLICATION_ID: Final = int.from_bytes(b"AMQC")
_SCHEMA: Final = f"""
BEGIN EXCLUSIVE;
CREATE TABLE commands (
    number INTEGER PRIMARY KEY,
    id TEXT NOT NULL UNIQUE,
    device TEXT NOT NULL,
    topic TEXT NOT NULL,
    payload BLOB,
    expires_at REAL,
    was_sent INTEGER NOT NULL DEFAULT 0,
    packet_id INTEGER,
    state TEXT NOT NULL DEFAULT 'pending',
    reason TEXT NOT NULL DEFAULT '',
    in_flight INTEGER NOT NULL DEFAULT 0
);
CREATE INDEX queued ON commands (number) WHERE NOT was_sent AND state = 'pending';
CREATE INDEX open ON commands (device) WHERE was_sent AND state = 'pending';
CREATE INDEX expiring ON commands (expires_at) WHERE state = 'pending';
CREATE UNIQUE INDEX sent ON commands (packet_id) WHERE packet_id IS NOT NULL;
PRAGMA application_id = {_APPLICATION_ID};
PRAGMA user_version = {FORMAT};
COMMIT;
"""
_STATUS: Final = "id, device, state, reason, in_flight"
_MESSAGE: Final = "id, device, topic, payload, expires_at"


class OutgoingCommand(NamedTuple):
    """What is published.

    expires_at: seconds since 1970, None = never.
    """

    id: str
    device: str
    topic: str
    payload: bytes
    expires_at: float | None


class CommandJournal:
    """The commands of one backend. Call every method inside ``transaction``, from any thread.

    on_outcome: called after a commit, for each command that got an outcome in it.
    """

    # ruff: noqa: S608 - the statements are made of constants

    def __init__(
        self, path: str | os.PathLike[str], on_outcome: Callable[[CommandStatus], None]
    ) -> None:
        self._path = os.fspath(path)
        self._on_outcome = on_outcome
        self._lock = threading.Lock()
        self._ended: list[CommandStatus] = []
        with self._errors():
            # payloads are nobody else's business
            os.close(os.open(path, os.O_RDONLY | os.O_CREAT, 0o600))
            self._db = sqlite3.connect(path, timeout=0, check_same_thread=False)
            try:
                self._prepare()
            except BaseException:
                self._db.close()
                raise

    def _prepare(self) -> None:
        db = self._db
        db.execute("PRAGMA locking_mode = EXCLUSIVE")  # two backends would mix their packet ids
        db.executescript("BEGIN EXCLUSIVE; COMMIT")
        if db.execute("SELECT 1 FROM sqlite_master").fetchone() is None:
            db.executescript(_SCHEMA)
        if db.execute("PRAGMA application_id").fetchone() != (_APPLICATION_ID,):
            raise JournalError(f"{self._path} is another database: name a file of its own")
        if db.execute("PRAGMA user_version").fetchone() != (FORMAT,):
            raise JournalError(f"{self._path} was written by a newer release of amqtt-durable")
        db.execute("PRAGMA journal_mode = WAL")
        db.execute("PRAGMA synchronous = FULL")

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error) as error:
            is_locked = getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_BUSY
            why = "another backend has it open" if is_locked else error
            raise JournalError(f"cannot use {self._path}: {why}") from error

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit all changes of the block together, with a sync. Raises JournalError."""
        with self._lock, self._errors():
            self._ended = []
            with self._db:
                yield
            for status in self._ended:
                self._on_outcome(status)

    def close(self) -> None:
        with self._lock:
            self._db.close()

    # ---------------------------------------------------------------------- for the backend

    def add(self, command: OutgoingCommand) -> None:
        """Queue a command, unless its id is known."""
        self._db.execute(
            f"INSERT OR IGNORE INTO commands ({_MESSAGE}) VALUES (?, ?, ?, ?, ?)", command
        )

    def status(self, command_id: str) -> CommandStatus | None:
        rows = self._db.execute(f"SELECT {_STATUS} FROM commands WHERE id = ?", (command_id,))
        return next(_statuses(rows), None)

    def statuses(self) -> list[CommandStatus]:
        return list(_statuses(self._db.execute(f"SELECT {_STATUS} FROM commands ORDER BY number")))

    def remove(self, command_id: str) -> None:
        """Delete a command. Its packet id, if it has one, is released at its PUBREC or on the next
        connection."""
        self._db.execute("DELETE FROM commands WHERE id = ?", (command_id,))

    # ----------------------------------------------------------------------- for publishing

    def first_queued(self) -> OutgoingCommand | None:
        row = self._db.execute(
            f"SELECT {_MESSAGE} FROM commands WHERE NOT was_sent AND state = 'pending'"
            " ORDER BY number LIMIT 1"
        ).fetchone()
        return None if row is None else OutgoingCommand(*row)

    def mark_sent(self, command_id: str, packet_id: int) -> None:
        self._db.execute(
            "UPDATE commands SET was_sent = 1, packet_id = ? WHERE id = ?", (packet_id, command_id)
        )

    def sent(self) -> dict[int, OutgoingCommand]:
        """Return the commands without a PUBREC by their packet ids, oldest first."""
        rows = self._db.execute(
            f"SELECT packet_id, {_MESSAGE} FROM commands INDEXED BY sent"
            " WHERE packet_id IS NOT NULL ORDER BY number"
        )
        return {packet_id: OutgoingCommand(*message) for packet_id, *message in rows}

    def mark_answered(self, packet_id: int) -> str | None:
        """Never publish the command with this packet id again. Returns its id."""
        rows = self._db.execute(
            "UPDATE commands SET packet_id = NULL, payload = NULL WHERE packet_id = ? RETURNING id",
            (packet_id,),
        ).fetchall()
        return str(rows[0][0]) if rows else None

    # ------------------------------------------------------------------------- for outcomes

    def end(self, command_id: str, state: CommandState, reason: str) -> None:
        """Give an outcome to a command that has none."""
        self._end("id = ? AND state = 'pending'", (command_id,), state, reason)

    def receipt(
        self, command_id: str, device: str | None, state: CommandState, reason: str, in_flight: bool
    ) -> None:
        """Take the broker's receipt, unless it is that of another subscriber.

        device: the subscriber, None = there was none at all.
        """
        self._end(
            "id = ? AND was_sent AND device = coalesce(?, device) AND state != 'delivered'",
            (command_id, device),
            state,
            reason,
            in_flight,
        )

    def give_up(self, reason: str, device: str | None = None) -> None:
        """Stop waiting for the receipts of all commands that were sent, or of those to a device."""
        where, values = ("", ()) if device is None else (" AND device = ?", (device,))
        self._end(f"was_sent AND state = 'pending'{where}", values, CommandState.UNKNOWN, reason)

    def awaited(self) -> list[tuple[str, str]]:
        """Return the id and the device of each command that was sent, and has no outcome."""
        query = "SELECT id, device FROM commands WHERE was_sent AND state = 'pending'"
        return self._db.execute(query).fetchall()

    def give_up_expired(self, before: float, reason: str) -> None:
        """Stop waiting for the receipts of commands that expired before this time."""
        where = "state = 'pending' AND expires_at < ? AND was_sent"
        self._end(where, (before,), CommandState.UNKNOWN, reason)

    def drop_expired(self, now: float) -> None:
        """Drop the queued commands that have expired."""
        where = "state = 'pending' AND expires_at <= ? AND NOT was_sent"
        self._end(where, (now,), CommandState.DROPPED, "expired")

    def _end(
        self,
        where: str,
        values: tuple[object, ...],
        state: CommandState,
        reason: str,
        in_flight: bool = False,
    ) -> None:
        rows = self._db.execute(
            "UPDATE commands SET state = ?, reason = ?, in_flight = ?,"
            " payload = iif(packet_id IS NULL, NULL, payload)"
            f" WHERE {where} RETURNING {_STATUS}",
            (state.value, reason, in_flight, *values),
        )
        self._ended.extend(_statuses(rows))


def _statuses(rows: Iterable[tuple[str, str, str, str, int]]) -> Iterator[CommandStatus]:
    for command_id, device, state, reason, in_flight in rows:
        yield CommandStatus(command_id, device, CommandState(state), reason, bool(in_flight))
