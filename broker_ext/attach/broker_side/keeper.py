"""Looks after the messages of the filters that a handler keeps for other processes.

The running process does not want those messages, so they are *set aside* as dead letters
(``inline.unwanted``). They return when a process with their filter runs the handler
(``inline.returns``). Once their filter has ended, they stay only until other dead letters need the
room.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from broker_ext.attach.broker_side.election import Election
from broker_ext.attach.broker_side.host_turns import HandlerTurns
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S
from broker_ext.broker import Broker
from broker_ext.history.program_gaps import ProgramGap
from broker_ext.history.program_notices import gap_notice, notify_online
from broker_ext.history.record import Record
from broker_ext.inline.client import InlineClient
from broker_ext.inline.returns import ACTOR, matches_letter
from broker_ext.inline.unwanted import is_quiet, near_limit
from broker_ext.outbox.amount import Amount
from broker_ext.outbox.surplus import place_of
from storage.api.errors import ReissueRefused, StoreError
from storage.api.outbox import Drop, Message
from storage.system.tasks import Tasks
from storage.topics.filters import covers

DOUBT_MS: Final = 2 * DEPLOY_S * 1000
"""A filter that is named for this long after a missed message is not just ending in a deploy."""


class MissedMessages(NamedTuple):
    """The messages of kept filters for which the dead letters had no room.

    since_ms: when the first message was dropped.
    """

    gap: ProgramGap
    messages: int
    since_ms: int


class Keeper:
    """The ``FilterKeeper`` of one handler. Call ``look`` each second while the handler runs.

    store: has ``unreported`` stored with the open batch.
    """

    def __init__(
        self, broker: Broker, election: Election, turns: HandlerTurns, store: Callable[[], None]
    ) -> None:
        self._broker = broker
        self._election = election
        self._turns = turns
        self._store = store
        self._knows_stored = False
        self._missed: dict[tuple[bytes, ...], MissedMessages] = {}
        self._cleared_for: frozenset[bytes] | None = None
        """While room is short: the filters whose messages the last ``_make_room`` has left."""
        self._clearing = Tasks()

    @property
    def unreported(self) -> list[MissedMessages]:
        """The missed messages that are a loss only if a process turns out to want them."""
        return list(self._missed.values())

    def remember(self, unreported: Iterable[MissedMessages]) -> None:
        """Add missed messages, such as those of the broker's last run."""
        for one in unreported:
            gap, messages, since_ms = self._missed.get(one.gap.filters) or one._replace(messages=0)
            self._missed[gap.filters] = MissedMessages(
                gap.plus(one.gap), messages + one.messages, min(since_ms, one.since_ms)
            )

    def kept(self, stored: Iterable[bytes]) -> set[bytes]:
        """Implement ``FilterKeeper``. After the broker's start, each stored filter has its time."""
        if not self._knows_stored:
            self._knows_stored = True
            self._election.filters.begin(name.decode() for name in stored)
        return {name.encode() for name in self._election.kept}

    def missed(self, gap: ProgramGap) -> None:
        """Implement ``FilterKeeper``."""
        self.remember([MissedMessages(gap, 1, self._broker.clock.now_ms())])
        self._store()

    def ended(self, topic_filter: bytes) -> None:
        """Implement ``FilterKeeper``."""
        self._turns.filter_ended(topic_filter.decode(), self._election.last)

    def _report_missed(self, record: Record, wanted: frozenset[bytes], kept: set[bytes]) -> None:
        """Report the missed messages that a process wants, and forget those of ended filters."""
        now_ms = self._broker.clock.now_ms()
        named = {name.encode() for name in self._election.filters.named}
        for gap, messages, since_ms in self.unreported:
            is_loss = any(covers(one, name) for one in wanted for name in gap.filters) or (
                now_ms - since_ms >= DOUBT_MS and not named.isdisjoint(gap.filters)
            )
            if is_loss or kept.isdisjoint(gap.filters):
                del self._missed[gap.filters]
                self._store()
            if is_loss and self._broker.losses.dead_letters_lost(gap, messages):
                notify_online(record, gap_notice(gap.option))

    def look(self, client: InlineClient) -> None:
        """Follow a change of the processes, or of the room for dead letters."""
        session, retries = client.session, client.retries
        if session is None or session.record is None or retries is None:
            return
        if kept := self.kept(()):
            client.look_at_filters()
        wanted = frozenset(client.options.filters)
        self._report_missed(session.record, wanted, kept)
        # Such messages never fill the queue this far, so other dead letters have come since.
        dead = Amount(retries.dead.messages - 1, retries.dead.bytes)
        if not near_limit(self._broker.settings, dead, 0):
            self._cleared_for = None
        elif wanted | kept != self._cleared_for and not self._clearing:
            self._clearing.spawn(self._make_room(retries.queue, wanted | kept))

    async def _make_room(self, queue: bytes, needed: frozenset[bytes]) -> None:
        """Delete the messages that were set aside, unless they match a needed filter."""
        committer, after = self._broker.committer, (0, 0)
        with suppress(StoreError):  # the next look tries again
            await committer.barrier()
            while letters := await committer.store.outbox.dead_letters(queue, after):
                after = place_of(letters[-1])
                spare = (
                    one for one in letters if is_quiet(one) and not matches_letter(needed, one)
                )
                await asyncio.gather(*map(self._drop, spare))
            self._cleared_for = needed

    async def _drop(self, letter: Message) -> None:
        with suppress(ReissueRefused):  # an operator or a limit was faster
            await self._broker.committer.apply(Drop(letter.id, self._broker.clock.now_ms(), ACTOR))

    def stop(self) -> None:
        """Note that the running process leaves the handler."""
        self._clearing.cancel_nowait()
