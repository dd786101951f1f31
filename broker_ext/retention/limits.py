"""How long messages stay in the history, and which consumers lose some.

Rule 1. Messages that all consumers have had are deleted after ``retain_for``, wherever they are in
        the history. Messages that are older than ``max_age`` are deleted in any case.
Rule 2. A session that needs more than ``max_held_messages`` or ``max_held_bytes`` is reset.
Rule 3. If the history exceeds ``max_messages`` or ``max_bytes``, messages that no consumer needs
        are deleted first. Then sessions are reset, those that need most first, until the history
        fits. Groups and sinks have no client to inform of a reset, so they lose the older half of
        their messages. If sessions skip gaps (``on_history_pruned``), the oldest messages are
        deleted instead.
Rule 4. A session that loses a message to a limit is reset at once. The log names the option, and
        the next CONNACK informs the client.
Rule 5. Messages that have expired, or have QoS 0, are deleted before a session is reset for them.
Rule 6. A session is reset only for what it holds at that moment. A backlog scan only names
        candidates. Publishers wait while the history is compacted and a candidate's backlog is
        counted again.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Container, Iterable, Mapping, Sequence
from heapq import nlargest, nsmallest
from operator import attrgetter
from typing import Final, Protocol

from broker_ext.config.settings import Settings
from broker_ext.history.losses import Losses
from broker_ext.history.resume import Finding, Verdict
from broker_ext.history.subscription import History
from broker_ext.metrics.counters import DropReason
from broker_ext.retention.backlog_scan import BacklogScan, BacklogSize
from broker_ext.retention.compaction import SPARE, Compaction
from broker_ext.routing.router import Router
from storage.api import BacklogOwner, ConsumerBacklog, Erase, LogState, LostBacklog
from storage.api.errors import EntryDamaged, ResumeHistoryUnavailable, StoreError
from storage.topics.filters import Filters

log = logging.getLogger("amqtt_durable.store")

GRACE_S: Final = 0.25
"""How long publishers wait at a limit for a connected consumer to catch up, before it loses."""
ERASE_MAX: Final = 512
ERASE_BYTES_MAX: Final = 1 << 20
"""Messages, and their bytes, that one commit erases at most."""
PAGE: Final = 200
"""Consumers, and rows of the index, that are read without a pause: a few ms."""
REST: Final = 20
"""After a backlog scan there is a pause, so many times as long as the backlog scan took."""
URGENT_MAX: Final = 1000
URGENT_REST: Final = 50
"""An operator's backlog scan lists so many sessions, and has longer pauses: it delays the commits
beside it, and a page may be open all day."""
NEAR: Final = 0.8
"""A session that holds this much of its limit is the most urgent."""
DAY_MS: Final = 86_400_000


def _is_session(owner: BacklogOwner) -> bool:
    return owner.client_id[:1] != b"\0"


async def _in_turns(backlogs: Sequence[BacklogSize]) -> AsyncIterator[Sequence[BacklogSize]]:
    """Some at a time; others have their turn in between."""
    for begin in range(0, len(backlogs), URGENT_MAX):
        yield backlogs[begin : begin + URGENT_MAX]
        await asyncio.sleep(0)


def _surplus(amount: int, limit: int) -> int:
    """Return how much is to be freed of an amount, 0 or less = nothing."""
    return amount - limit + limit // SPARE if limit else 0


def _largest(backlogs: Iterable[BacklogSize], option: str, count: int) -> list[BacklogSize]:
    """Return the consumers that need most, but none that needs half as much as the first or
    less."""
    amount = attrgetter(option.removeprefix("max_"))
    largest = nlargest(count, backlogs, key=amount)
    return [backlog for backlog in largest if 2 * amount(backlog) > amount(largest[0])]


class Sessions(Protocol):
    """What retention needs of the sessions, which stand above it."""

    @property
    def owners(self) -> Container[bytes]:
        """The client ids of the online sessions."""
        ...

    def checkpoint(self) -> None:
        """Store the cursor of each online session."""
        ...

    async def reset(self, client_id: bytes, finding: Finding) -> None:
        """Delete a session and record its loss. Raises StoreError."""
        ...


class Retention:
    """Deletes messages, and resets the sessions that need too many."""

    def __init__(
        self,
        sessions: Sessions,
        history: History,
        router: Router,
        settings: Settings,
        losses: Losses,
        bytes_max: int,
    ) -> None:
        self._sessions = sessions
        self._losses = losses
        self._metrics = router.metrics
        self._history = history
        self._settings = settings
        self._committer = router.committer
        self._store = router.committer.store
        self._skips = settings.on_history_pruned == "skip"
        self._is_skipping = False
        self._compaction = Compaction(
            self._committer, self._settings, router.metrics, bytes_max, self._wake
        )
        self._pruning = asyncio.Lock()
        self._woken: asyncio.Task[None] | None = None
        self._is_closed = False
        self._searched_floor = 0
        self.urgent_at_ms = 0
        """When the last answer of ``urgent`` was counted."""
        self._rests_until_s = 0.0
        self._urgent: dict[bytes, BacklogSize] = {}
        self._urgent_until_s = 0.0
        self._asking = asyncio.Lock()

    async def prune(self) -> None:
        """Apply the rules: by the clock, and whenever enough has been published."""
        async with self._pruning:
            is_within_limits = False
            try:
                is_within_limits = self._committer.can_delete and await self._apply_rules()
            finally:
                if not is_within_limits:
                    self._compaction.give_up()

    def _wake(self) -> None:
        if not self._is_closed and (self._woken is None or self._woken.done()):
            self._woken = asyncio.ensure_future(self._prune_now())

    async def _prune_now(self) -> None:
        try:
            await self.prune()
        except StoreError as error:
            log.debug("compaction is put off: %s", error)  # the committer logs it
        except Exception:
            log.exception("compaction failed")

    async def close(self) -> None:
        """Start no more work, and end what publishers have started."""
        self._is_closed = True
        if self._woken is not None:
            self._woken.cancel()
            await asyncio.wait([self._woken])
        self._compaction.give_up()

    async def _apply_rules(self) -> bool:
        """Returns whether the history is within its limits now."""
        committer, settings, compaction = self._committer, self._settings, self._compaction
        if committer.head == compaction.floor:
            return not committer.is_crowded  # no message is left to make room
        if not committer.full:
            await self._history.checkpoint()
        since_ms = 0
        if settings.max_age_s is not None:
            since_ms = max(committer.clock.now_ms() - int(settings.max_age_s * 1000), 0)
        state = await compaction.run(older_than_ms=since_ms)
        is_rested = committer.clock.monotonic() >= self._rests_until_s
        if since_ms and is_rested:
            await self._reset_losers("max_age")
        if option := compaction.exceeded(state):
            forces = (
                bool(await self._exceeded()) if self._skips else not await self._reset_largest()
            )
            state = await compaction.run(forces=forces)
            if forces and is_rested:
                await self._reset_losers(option)
        elif is_rested and not committer.full:
            await self._bound_sessions(state)
        return not compaction.exceeded(state)

    # ------------------------------------------------------------------------- the old end

    async def _reset_losers(self, option: str) -> None:
        """Reset the sessions of absent clients that needed deleted messages. Other consumers notice
        when they read."""
        floor = self._compaction.floor
        if floor == self._searched_floor:
            return
        begun_s = self._committer.clock.monotonic()
        was_skipping, self._is_skipping = self._is_skipping, False
        async for owner in self._backlog_owners():
            if self._is_skipping:
                break
            if (
                owner.position < floor
                and _is_session(owner)
                and owner.client_id not in self._sessions.owners
            ):
                snapshot = await self._store.snapshot(owner.client_id)
                if snapshot is None or snapshot.loss is None:
                    continue
                if self._skips:
                    self._is_skipping = True
                else:
                    await self._reset(owner, snapshot.loss.pruned_through, option)
        self._searched_floor = floor
        if self._is_skipping and not was_skipping:
            why = f"{option} deletes messages that sessions need: they will skip a gap"
            self._losses.events.add("capped", why=why)
        self._rest(begun_s)

    # ------------------------------------------------------------------------------ the caps

    async def _exceeded(self) -> str:
        """Stop publishers, delete what no consumer needs, and return the option whose limit the
        history still exceeds, "" = none."""
        self._compaction.pause_publishers()
        await self._save_positions()
        return self._compaction.exceeded(await self._compaction.run(pauses=True))

    async def _reset_largest(self) -> bool:
        """Erase messages that no consumer needs, and reset sessions that need most, until the
        history fits. Returns whether it does."""
        skipped: dict[int, int] = {}
        cut_through: dict[int, int] = {}
        count = 1
        while option := await self._exceeded():
            self._compaction.admit(
                await self._store.log(), beyond=True
            )  # a backlog scan may take long
            scan, backlogs = await self._scan_backlogs(skipped)
            largest = _largest(backlogs, option, count)
            await self._erase(scan, largest, frees_space=True)
            await self._record_cuts(scan, skipped, option, cut_through)
            if not await self._exceeded():
                break
            if not largest:
                return False
            if self._committer.full and any(
                backlog.owner.client_id in self._sessions.owners for backlog in largest
            ):
                return True  # their end would have to be written, and there is no room
            if any(self._may_catch_up(backlog.owner) for backlog in largest):
                self._compaction.pause_publishers(hears_subscribers=True)
                await asyncio.sleep(GRACE_S)
                if not await self._exceeded():
                    break
            for backlog in largest:
                await self._take_from(backlog, option, scan.head, skipped)
            count *= 2  # thousands may need the same messages
        return True

    async def _record_cuts(
        self, scan: BacklogScan, skipped: Mapping[int, int], option: str, recorded: dict[int, int]
    ) -> None:
        """Record what groups and sinks have lost. A stalled one finds its gap, and counts it, much
        later. recorded: consumer -> the end of the loss that is recorded already."""
        for owner in scan.backlog_owners:
            if owner.consumer_id not in skipped:
                continue
            snapshot = await self._store.snapshot(owner.client_id)
            through = snapshot.loss.pruned_through if snapshot and snapshot.loss else 0
            after = recorded.get(owner.consumer_id, owner.position)
            if through > after:
                recorded[owner.consumer_id] = through
                about = owner.client_id, self._committer.clock.now_ms(), "skipped", 410, option
                self._losses.record(LostBacklog(*about, after, through, 0, owner.filters))

    def _may_catch_up(self, owner: BacklogOwner) -> bool:
        return not _is_session(owner) or owner.client_id in self._sessions.owners

    async def _recount(self, backlog: BacklogSize) -> ConsumerBacklog:
        """Return what a consumer holds now. The backlog scan stands if it has not moved."""
        was = backlog.owner
        for now in await self._store.backlog_owners((0, was.consumer_id - 1), 1):
            if (now.consumer_id, now.after, now.filters) == (
                was.consumer_id,
                was.after,
                was.filters,
            ):
                return ConsumerBacklog(backlog.messages, backlog.bytes)
        return await self._store.backlog(was.client_id)

    async def _take_from(
        self, backlog: BacklogSize, option: str, head: int, skipped: dict[int, int]
    ) -> None:
        """Reset a session, or have a group or sink skip, unless it has moved since the backlog scan
        and holds less than half by now."""
        owner, amount = backlog.owner, attrgetter(option.removeprefix("max_"))
        if owner.consumer_id not in skipped and 2 * amount(await self._recount(backlog)) < amount(
            backlog
        ):
            return
        if _is_session(owner):
            await self._reset(owner, head, option)
            return
        skipped[owner.consumer_id] = (owner.after + head + 1) // 2
        filters = [topic_filter for topic_filter, _ in owner.filters]
        why = f"{option} takes the older half of what waits for {filters}"
        self._losses.events.add("capped", why=why)

    async def _bound_sessions(self, state: LogState) -> None:
        """Reset the sessions that need more than a session may."""
        messages_max, bytes_max = self._settings.max_held_messages, self._settings.max_held_bytes
        if state.messages <= messages_max and state.bytes <= bytes_max:
            return
        for erases in (True, False):
            begun_s = self._committer.clock.monotonic()
            scan, backlogs = await self._scan_backlogs({})
            self._rest(begun_s)
            beyond = [
                backlog
                for backlog in backlogs
                if (backlog.messages > messages_max or backlog.bytes > bytes_max)
                and _is_session(backlog.owner)
            ]
            if not beyond:
                return
            if erases:
                await self._erase(scan, beyond, frees_space=False)
        for backlog in beyond:
            queued = await self._recount(backlog)
            if queued.messages > messages_max:
                await self._reset(backlog.owner, scan.head, "max_held_messages")
            elif queued.bytes > bytes_max:
                await self._reset(backlog.owner, scan.head, "max_held_bytes")

    async def _reset(self, owner: BacklogOwner, lost_through: int, option: str) -> None:
        error = ResumeHistoryUnavailable(owner.after, lost_through)
        finding = Finding(Verdict.RESET, option, error)
        await self._sessions.reset(owner.client_id, finding)

    # --------------------------------------------------------------------------- the middle

    async def _erase(
        self, scan: BacklogScan, backlogs: Sequence[BacklogSize], *, frees_space: bool
    ) -> None:
        """Erase the messages that these consumers need, if they have expired or have QoS 0.

        frees_space: erase messages that no consumer needs, too, but only until the history fits.
        """
        now_ms = self._committer.clock.now_ms()
        after = min([scan.unneeded_after, *(backlog.owner.after for backlog in backlogs)])
        held: Filters[bool] = Filters()
        for backlog in backlogs:
            for topic_filter, _ in backlog.owner.filters:
                held[topic_filter] = True

        def accept(topic: bytes) -> int:
            return any(held.match(topic)) or (frees_space and scan.needed_after(topic) > after)

        filters = list(held)
        messages = size = math.inf
        if frees_space:
            filters += scan.passed
            state, limits = await self._store.log(), self._compaction
            messages = _surplus(state.messages, limits.messages_max)
            size = _surplus(state.bytes, limits.bytes_max)
        while after < scan.head and (messages > 0 or size > 0):
            try:
                history_range = await self._store.read(
                    after,
                    accept,
                    filters=filters,
                    subscribed=True,
                    entries_max=ERASE_MAX,
                    bytes_max=ERASE_BYTES_MAX,
                )
            except EntryDamaged as error:
                after = error.offset
                continue
            after = history_range.through
            going: dict[bool, list[int]] = {False: [], True: []}
            for entry, _ in history_range.entries:
                topic, offset = entry.topic, entry.offset
                if offset > scan.head or scan.is_in_flight(offset) or (messages <= 0 and size <= 0):
                    continue
                if (not entry.qos or 0 < entry.expires_ms <= now_ms) and held.match(topic):
                    going[False].append(offset)
                    if offset > scan.needed_after(topic):
                        self._metrics.drop(
                            DropReason.EXPIRED if entry.qos else DropReason.RETENTION
                        )
                elif frees_space and offset <= scan.needed_after(topic):
                    going[True].append(offset)
                else:
                    continue
                messages -= 1
                size -= len(entry.payload)
            await self._delete(going)

    async def _delete(self, going: Mapping[bool, Sequence[int]]) -> None:
        """Erase messages with a mark for their topics (True), and without. Then pause as long."""
        begun_s = self._committer.clock.monotonic()
        for is_marked, offsets in going.items():
            if offsets:
                await self._committer.delete(Erase(offsets, is_marked))
        await asyncio.sleep(self._committer.clock.monotonic() - begun_s)

    # ---------------------------------------------------------------------------- the backlog scan

    async def _save_positions(self) -> None:
        """Store the cursors that have passed messages without a delivery (No Local, QoS 0)."""
        self._sessions.checkpoint()
        if not self._committer.full:
            await self._history.checkpoint()
        await self._committer.delete(Erase(()))  # they are written last in their batch

    async def _scan_backlogs(
        self, skipped: Mapping[int, int]
    ) -> tuple[BacklogScan, list[BacklogSize]]:
        """Count how much history each consumer needs. skipped: consumer -> offset up to which it
        will not get messages."""
        head = self._committer.prunable
        await self._save_positions()  # all subscriptions up to there are stored by then
        return await self._ask_store(head, skipped)

    async def _ask_store(
        self, head: int, skipped: Mapping[int, int]
    ) -> tuple[BacklogScan, list[BacklogSize]]:
        """Take a backlog scan that may miss subscriptions that are being saved."""
        scan, store = BacklogScan(head), self._store
        async for owner in self._backlog_owners():
            scan.add_owner(owner, skipped.get(owner.consumer_id, 0))
        after = b""
        while True:
            page, after = await store.sizes(after, 10 * PAGE)
            for sizes in page:
                scan.add_sizes(sizes)
            if not after:
                break
        backlogs: list[BacklogSize] = []
        for owner in scan.backlog_owners:
            if not len(backlogs) % PAGE:
                await asyncio.sleep(0)
            backlog = scan.weigh(owner)
            # Deliveries outlive their subscription. Skipping frees none of them, so a group that
            # has skipped must not be chosen for them again and again.
            if len(owner.in_flight) > backlog.messages and owner.consumer_id not in skipped:
                queued = await store.backlog(owner.client_id)
                oldest = min(backlog.oldest, *owner.in_flight)
                backlog = BacklogSize(queued.messages, queued.bytes, owner, oldest)
            backlogs.append(backlog)
        return scan, backlogs

    async def urgent(self) -> dict[bytes, BacklogSize]:
        """The most urgent of the sessions that hold history, and what each holds: first those near
        their limit, then those that lose messages within a day, then those that hold most. For an
        operator, who is given the last answer again unless that is old.
        """
        clock = self._committer.clock
        async with self._asking:
            begun_s = clock.monotonic()
            if begun_s >= self._urgent_until_s:
                self._urgent = await self._find_urgent()
                self.urgent_at_ms = clock.now_ms()
                ended_s = clock.monotonic()
                self._urgent_until_s = ended_s + URGENT_REST * (ended_s - begun_s)
        return self._urgent

    async def _find_urgent(self) -> dict[bytes, BacklogSize]:
        _, backlogs = await self._ask_store(self._committer.head, {})
        soon_ms = self._committer.clock.now_ms() + DAY_MS
        too_old_ms = await self._too_old_ms(backlogs, soon_ms)

        def urgency(backlog: BacklogSize) -> tuple[int, float]:
            of_messages = backlog.messages / self._settings.max_held_messages
            of_bytes = backlog.bytes / self._settings.max_held_bytes
            share = max(of_messages, of_bytes)
            return 0 if share >= NEAR else backlog.loses_ms or soon_ms, -share

        def with_loss(backlog: BacklogSize) -> BacklogSize:
            expires_ms = backlog.owner.deadline_ms or soon_ms
            loses_ms = min(expires_ms, too_old_ms.get(backlog.oldest, soon_ms))
            return backlog._replace(loses_ms=loses_ms) if loses_ms < soon_ms else backlog

        most: list[BacklogSize] = []
        async for some in _in_turns(backlogs):
            most += [with_loss(one) for one in some if one.messages and _is_session(one.owner)]
            most = nsmallest(URGENT_MAX, most, key=urgency)
        return {one.owner.client_id: one for one in most}

    async def _too_old_ms(self, backlogs: Sequence[BacklogSize], soon_ms: int) -> dict[int, int]:
        """When ``max_age`` deletes the oldest messages that somebody waits for, if that is soon:
        offset -> time."""
        if self._settings.max_age_s is None:
            return {}
        oldest: set[int] = set()
        async for some in _in_turns(backlogs):
            oldest.update(one.oldest for one in some if one.messages and _is_session(one.owner))
        found: dict[int, int] = {}
        for offset in nsmallest(URGENT_MAX, oldest):
            stored_ms = await self._store.stored_ms(offset)
            found[offset] = stored_ms + int(self._settings.max_age_s * 1000)
            if found[offset] >= soon_ms:
                break
        return found

    async def _backlog_owners(self) -> AsyncIterator[BacklogOwner]:
        """Iterate over the consumers that need history."""
        after = (0, -1)
        while page := await self._store.backlog_owners(after, PAGE):
            for owner in page:
                yield owner
            after = page[-1][:2]

    def _rest(self, begun_s: float) -> None:
        ended_s = self._committer.clock.monotonic()
        self._rests_until_s = max(self._rests_until_s, ended_s + REST * (ended_s - begun_s))
