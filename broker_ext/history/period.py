"""Reads the messages of a period of time, and checks that none is missing.

A follower resumes from a position, which the store can check exactly. An operator names a time
instead, and the store does not know the time of a message that was deleted or never stored. A hole
in the history has the time of its oldest message, so a search by time alone could begin behind a
hole that reaches into the period.

So only a surviving message proves a time. The history is complete after the time of the first
message that follows the newest missing message.
"""

from collections.abc import Iterable, Sequence

from broker_ext.history.arrival import arrived_ms
from broker_ext.history.reader import Reader
from storage.api import Entry, Subscription
from storage.api.errors import EntryDamaged
from storage.commit.committer import Committer


class HistoryPeriod:
    """The QoS 1 and 2 messages that match some filters, and were stored between two broker times.

    Call ``locate``, and then ``next_page`` until ``is_read``. Both methods raise StoreError.

    after, through: the period's messages lie between these offsets.
    position: the pages so far reach up to this offset.
    complete_after: no message above this offset is known to be missing.
    complete_since_ms: ``locate`` has found every message from this time on.
    has_new_gap: a message was deleted after ``locate``, or is damaged.
    """

    def __init__(
        self, committer: Committer, filters: Sequence[bytes], since_ms: int, until_ms: int
    ) -> None:
        self.since_ms = since_ms
        self.until_ms = until_ms
        self.after = self.position = self.complete_after = self.complete_since_ms = 0
        self.through = committer.head
        self.has_new_gap = False
        self._committer = committer
        self.filters = filters
        self._reader = self._reader_of(filters)

    def _reader_of(self, filters: Iterable[bytes]) -> Reader:
        subscriptions = [Subscription(name, 1, 0) for name in filters]
        return Reader(self._committer, subscriptions, are_stored=False, is_dated=True)

    async def locate(self, stored_after: int | None) -> None:
        """Find the offsets of the period, and since when the history is complete.

        stored_after: the broker has stored every matching message after this offset. None if the
            broker has done so since the creation of the store.
        """
        self.through = await self._last_before(self.until_ms + 1, is_unknown_before=True)
        self.after = self.position = await self._last_before(self.since_ms, is_unknown_before=False)
        # The check follows the search, so that it covers what was deleted during the search.
        self.complete_after = stored_after or 0
        while (lost := (await self._reader.next(self.complete_after)).lost) is not None:
            self.complete_after = lost.floor
        if self.complete_after or stored_after is not None:
            self.complete_since_ms = await self._first_time_after(self.complete_after) + 1

    async def _last_before(self, time_ms: int, *, is_unknown_before: bool) -> int:
        """Return the last offset that was stored before a time.

        is_unknown_before: how to count a damaged block, whose time is unknown.
        """
        store = self._committer.store
        low, high = (await store.log()).floor, self.through
        while low < high:
            middle = (low + high + 1) // 2
            stored_ms = await store.stored_ms(middle)
            is_before = stored_ms < time_ms if stored_ms else is_unknown_before
            low, high = (middle, high) if is_before else (low, middle - 1)
        return high

    async def _first_time_after(self, offset: int) -> int:
        """Return the time of the next surviving message of any topic, or else the present."""
        reader, head = self._reader_of([*self.filters, b"#"]), self._committer.head
        while offset < head:
            entries, offset, _ = await reader.next(offset)
            if entries:
                return arrived_ms(entries[0])
        return self._committer.clock.now_ms()

    async def is_empty(self, stored_after: int | None = None) -> bool:
        """Locate the period, and read up to its first message. Returns whether there is none."""
        await self.locate(stored_after)
        while not self.is_read:
            if await self.next_page():
                return False
        return True

    @property
    def is_read(self) -> bool:
        """Whether no page is left."""
        return self.position >= self.through

    def matches(self, entry: Entry) -> bool:
        """Return whether an entry has an offset, a topic and a QoS of this period's messages."""
        return self.after < entry.offset <= self.through and self._reader.granted(entry) > 0

    async def next_page(self) -> list[Entry]:
        """Return the next messages, with their times. Check ``has_new_gap`` afterwards."""
        entries, read_through, lost = await self._reader.next(self.position)
        self.position = min(read_through, self.through)
        if lost is not None and lost.floor > self.complete_after:
            # A read names the first damaged message, but the newest deleted message.
            is_later = isinstance(lost.__cause__, EntryDamaged) and lost.floor > self.through
            if not is_later:
                self.complete_after, self.has_new_gap = lost.floor, True
        return [
            entry
            for entry in entries
            if self.matches(entry) and self.since_ms <= arrived_ms(entry) <= self.until_ms
        ]
