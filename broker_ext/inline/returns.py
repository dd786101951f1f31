"""Returns the messages that were set aside to a process that has their filter.

Such messages are dead letters (``inline.unwanted``), and are older than the session's messages of
their topics. So they are reissued before the session is opened. They are dated before all other
messages of the outbox queue, which makes them go first, also after a crash (``inline.kept``).

A message returns if the session has had its filter ever since, or if it was set aside within the
last day. Otherwise, adding a filter again would bring back readings that are weeks old. An unstored
QoS 0 message and a retained copy have no offset that proves the former, so they have only the day.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import batched
from typing import Final, NamedTuple

from broker_ext.inline.envelope import RetryEnvelope
from broker_ext.inline.retries import queue_of
from broker_ext.inline.unwanted import is_set_aside
from broker_ext.outbox.surplus import place_of
from storage.api import DropState, StateKind, Subscription
from storage.api.errors import MessageDamaged, PageDamaged, RecordDamaged, ReissueRefused
from storage.api.outbox import Message, Reissue
from storage.commit.committer import Committer
from storage.rows.names import filter_hash
from storage.topics.filters import matches

ACTOR: Final = b"$broker"
"""Who has reissued the messages, for ``outbox audit``."""
DAY_MS: Final = 86_400_000
STEP: Final = 100
"""How many messages one commit reissues."""


class _Mark(NamedTuple):
    """Says that a handler has set messages aside. It spares most deploys a search of dead letters.

    since_ms: no earlier dead letter can return.
    filters: none of the messages that can return matches these filters.
    """

    since_ms: int
    filters: frozenset[bytes]


_MARKS: Final = StateKind[_Mark](b"\x00set-aside/", _Mark)


class Returns:
    """The messages that the processes of one attached handler have set aside."""

    def __init__(self, committer: Committer, client_id: bytes) -> None:
        self._committer = committer
        self._client_id = client_id
        self._queue = queue_of(client_id)
        self._key = _MARKS.prefix + filter_hash(client_id)
        self._mark: _Mark | None = None
        self._is_loaded = False
        self._returning = asyncio.Lock()

    def note(self, filters: Iterable[bytes]) -> None:
        """Note that a process with these filters is about to set a message aside."""
        if self._mark is None:
            self._store(_Mark(self._committer.clock.now_ms(), frozenset(filters)))

    def _store(self, mark: _Mark | None) -> None:
        self._mark = mark
        self._committer.submit(_MARKS.put(mark, self._key) if mark else DropState(self._key))

    async def reissue(self, filters: frozenset[bytes], has_left: Callable[[], bool]) -> None:
        """Reissue the messages for the filters of the next process. Raises StoreError.

        has_left: tells whether that process has gone. The process after it then does the rest.
        """
        async with self._returning:
            # Damage must not stop the handler. `check` reports it, and the dead letters stay.
            with suppress(MessageDamaged, PageDamaged, RecordDamaged):
                if not self._is_loaded:
                    self._mark = await _MARKS.read(self._committer.store, self._key)
                    self._is_loaded = True
                if self._mark and self._mark.filters != filters:
                    await self._reissue(self._mark.since_ms, filters, has_left)

    async def _reissue(
        self, since_ms: int, filters: frozenset[bytes], has_left: Callable[[], bool]
    ) -> None:
        store = self._committer.store
        await self._committer.barrier(fails_if_full=True)  # for the last process's dead letters
        snapshot = await store.snapshot(self._client_id)
        subscriptions = () if snapshot is None else snapshot.subscriptions
        date_ms = now_ms = self._committer.clock.now_ms()
        due: list[tuple[int, int]] = []
        rest, after = None, (since_ms, 0)
        while not has_left() and (letters := await store.outbox.dead_letters(self._queue, after)):
            after = place_of(letters[-1])
            for letter in (one for one in letters if _may_return(one, subscriptions, now_ms)):
                if matches_letter(filters, letter):
                    due.append((letter.first_id or letter.id, letter.id))
                    # Reissue keeps an expiry only if that follows the date.
                    date_ms = min(date_ms, letter.created_ms, RetryEnvelope.of(letter).arrived_ms)
                else:
                    rest = rest or _Mark(letter.ended_ms, filters)
        for queue in await store.outbox.backlog():
            if queue.queue == self._queue:
                date_ms = min(date_ms, queue.oldest_due_ms or now_ms)
        # Each step goes to the front of the queue. So the newest messages are reissued first, and
        # an interruption leaves the order intact.
        for step in reversed(list(batched(sorted(due), STEP, strict=False))):
            if has_left():
                break
            date_ms -= 1
            await asyncio.gather(*(self._apply(Reissue(one, date_ms, ACTOR)) for _, one in step))
        if not has_left():
            self._store(rest)

    async def _apply(self, op: Reissue) -> None:
        with suppress(ReissueRefused):  # an operator or a limit was faster
            await self._committer.apply(op)


def _may_return(letter: Message, subscriptions: Iterable[Subscription], now_ms: int) -> bool:
    unbroken = (one.filter for one in subscriptions if one.from_offset < letter.offset)
    return is_set_aside(letter) and (
        now_ms - letter.ended_ms < DAY_MS or matches_letter(unbroken, letter)
    )


def matches_letter(filters: Iterable[bytes], letter: Message) -> bool:
    """Return whether a dead letter has a body whose topic matches one of the filters."""
    body = letter.message
    return body is not None and any(matches(name, body.topic) for name in filters)
