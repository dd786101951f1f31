"""Divides a bridge's outbound backlog between its session and its parked record, after an edit.

No message is copied. Both records have *positions*: subscriptions that have passed the messages
from ``subscribed_at`` to ``from_offset``. A message is owed unless any matching position has passed
it (``storage.engine.owed``), so a position can also serve as a *mark* of what another filter must
leave out.

Suppose that ``up/#`` is narrowed to ``up/a/#`` at offset 10, with everything unsent:

    session   up/a/# at 0
    parked    up/# at 0, and the mark up/a/# at 10, because the session has those messages

If ``up/#`` is restored after the session has reached 50, the session gets ``up/#`` at 0, and keeps
``up/a/#`` at 50 as a mark until its cursor is there again. So no message is sent twice.

A release without parking may give the session ``up/#`` and leave the parked record as it is. The
missing mark reveals that. The filter then goes back to 0, so what it has sent since is owed again.
"""

from collections.abc import Collection, Iterator
from itertools import product
from typing import NamedTuple

from storage.api import Subscription
from storage.engine.owed import began
from storage.topics.filters import covers, intersection

type Positions = dict[bytes, Subscription]


class Backlogs(NamedTuple):
    """The outbound backlog of a bridge.

    own: the positions of the session's local filters.
    cursor: the session's cursor.
    parked: the positions of the parked record.
    through: the last offset that can be parked.
    """

    own: Positions
    cursor: int
    parked: Positions
    through: int


def divide(
    before: Backlogs, patterns: Collection[bytes], new: Collection[bytes], last: int
) -> Backlogs:
    """Give the session what the patterns match, and park the rest.

    patterns: the local filters of the options.
    new: the patterns that the session does not have yet. Those without a backlog are left to the
        caller, who subscribes to them.
    last: the newest offset.
    """
    if unmarked := unmarked_filters(before):
        before = _divide(before, before.own, unmarked, last)
    return _divide(before, patterns, new, last)


def unmarked_filters(backlogs: Backlogs) -> list[bytes]:
    """Return the session's filters that can match messages which are still parked."""
    marks = [name for name, one in backlogs.parked.items() if one.from_offset >= backlogs.through]

    def is_unmarked(name: bytes) -> bool:
        parts = (intersection(parked, name) for parked in backlogs.parked)
        return any(part and not any(covers(mark, part) for mark in marks) for part in parts)

    return list(filter(is_unmarked, backlogs.own))


def _divide(
    before: Backlogs, patterns: Collection[bytes], new: Collection[bytes], last: int
) -> Backlogs:
    parked = {name: _sent_part(one, before) for name, one in before.parked.items()}
    own = {name: one for name, one in before.own.items() if name in patterns}
    for source, pattern in (*product(parked.values(), new), *_still_needed(before, patterns)):
        if part := intersection(source.filter, pattern):
            copy = source._replace(filter=part, retained=None)
            own[part] = _merged(own.get(part, copy), copy)
    removed = {name: one for name, one in before.own.items() if name not in own}
    is_covered = all(any(covers(wide, name) for wide in patterns) for name in removed)
    through = before.through if is_covered else last
    if through:
        parked |= removed
    for one, pattern in list(product(parked.values(), patterns)):
        if part := intersection(one.filter, pattern):
            mark = one._replace(filter=part, from_offset=max(one.from_offset, through))
            parked[part] = _merged(parked.get(part, mark), mark)
    cursor = min([before.cursor, *(one.from_offset for one in own.values())])
    return Backlogs(own, cursor, parked, through)


def _sent_part(parked: Subscription, backlogs: Backlogs) -> Subscription:
    """Reduce a mark to the messages that the session has certainly sent."""
    if parked.from_offset != backlogs.through:
        return parked
    own = (one for one in backlogs.own.values() if covers(one.filter, parked.filter))
    sent_through = min([parked.from_offset, *(one.from_offset for one in own)])
    return parked._replace(from_offset=max(sent_through, began(parked)))


def _still_needed(
    backlogs: Backlogs, patterns: Collection[bytes]
) -> Iterator[tuple[Subscription, bytes]]:
    """Yield each former filter with each pattern whose own subscription cannot stand in for it."""
    own, cursor = backlogs.own, backlogs.cursor
    former = (one for name, one in own.items() if name not in patterns)
    for one, pattern in product(former, patterns):
        if pattern not in own or cursor < max(began(own[pattern]), one.from_offset):
            yield one, pattern


def _merged(one: Subscription, other: Subscription) -> Subscription:
    """Join two positions of one filter. If they leave a gap, the later range is owed again."""
    first, second = sorted((one, other), key=began)
    if began(second) > first.from_offset:
        return first
    return first._replace(from_offset=max(first.from_offset, second.from_offset))
