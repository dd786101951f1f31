"""Saves the cursors of sessions that have sent a stored QoS 0 message before its commit.

Such a session must save its cursor in the commit of the message, or a crash would repeat the
message (P18). A broadcast reaches thousands of sessions, and most have nothing else to save. These
sessions share one store operation, which is cheaper than a step of ``AdvanceMany`` for each.
"""

from functools import partial

from broker_ext.history.record import Record
from storage.api import MoveCursors, Outcome
from storage.commit.committer import Committer
from storage.commit.policy import Wait


class CursorMoves:
    """A ``Participant`` that adds one ``MoveCursors`` to a batch. One object for each broker."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._records: dict[Record, None] = {}

    def add(self, record: Record) -> None:
        """Save the position of a session with the open batch."""
        if not self._records:
            self._committer.join(self, Wait.UNAWAITED)
        self._records[record] = None

    def collect(self) -> None:
        """Write the positions. The committer calls this method when it closes the batch."""
        records, self._records = self._records, {}
        last = self._committer.last
        moved = [record for record in records if record.collect_move(last)]
        if moved:
            op = MoveCursors(last, {record.consumer_id: record.incarnation for record in moved})
            self._committer.submit(op, partial(_check_outcome, moved))


def _check_outcome(records: list[Record], outcome: Outcome) -> None:
    """After an error, have each record save its own position, so that its session gets the error
    only if its own write is refused."""
    if outcome is not True:
        for record in records:
            record.save_position(lazy=False)
