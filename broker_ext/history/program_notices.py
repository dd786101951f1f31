"""Leaves the notice of a gap on the record of an inline session.

A program is told of a gap when its session reaches the gap. A limit can keep moving that gap ahead
of a slow handler. So unlike a client's notice, a notice that the program has not had stays as it
is, and stands for the later gaps too.

The limit also goes on deleting while the program reacts to the report. With another report for each
deletion, the program would never get to its messages. So the report of a gap stands for all
messages that are queued at that time, and the record remembers their last offset.
"""

from broker_ext.history.program_gaps import DEAD_LETTER_LIMITS
from broker_ext.history.record import Record
from storage.api import Consumer, Notice, Notify, Pending
from storage.commit.committer import Committer


def gap_notice(reason: str, after: int = 0, through: int = 0) -> Notice:
    """Return the notice of a gap. Without offsets, the program is told at once."""
    return Notice(Pending.GAP, 410, reason, after, through)


def after_report(reported: Notice, head: int) -> Notice:
    """Return what stays on the record once the program has been told."""
    is_gap = reported.pending is Pending.GAP and reported.through > 0
    return Notice(Pending.NOTHING, through=head if is_gap else 0)


def _gives_way(notice: Notice) -> bool:
    """A ``subscribe`` is not told of dead letters, so their notice cannot stand for another."""
    return not notice.code or notice.reason in DEAD_LETTER_LIMITS


def notify_online(record: Record, gap: Notice) -> None:
    """Store the notice with the open batch. The notice also follows a report that has begun."""
    if record.notice.has_told(gap) or record.untold_gap.has_told(gap):
        return
    if _gives_way(record.untold_gap):
        record.untold_gap = gap
    if _gives_way(record.notice):
        record.notify(gap)


def notify_program(
    committer: Committer, consumer: Consumer, record: Record | None, gap: Notice
) -> None:
    """Store the notice with the open batch. The caller holds the lock of the client id.

    record: the record of the session, or None if the session is offline.
    """
    if record is not None:
        notify_online(record, gap)
    elif _gives_way(consumer.notice) and not consumer.notice.has_told(gap):
        committer.submit(Notify(consumer.id, consumer.incarnation, gap))
