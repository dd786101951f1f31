"""Finds, reports and deletes the backlogs that an edit of the configuration has left behind.

The record of a sink or bridge normally never expires. It gets a deadline when the sink or bridge is
removed from the configuration, and so does a record for the messages that no pattern of a bridge
matches. Such a backlog is *parked*: nothing delivers it, unless the edit is undone in time.

The store alone tells which backlogs are parked, so commands can also do this without a broker.
"""

import asyncio
from collections.abc import Container, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.history.followers import records_of
from broker_ext.history.losses import Losses
from broker_ext.history.parked import parked_filters, parked_name
from broker_ext.metrics.durations import duration_text
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.routing.router import Router
from broker_ext.system.commands import command
from storage.api import SINK_PREFIX, Cause, Discard, LostBacklog, RecordLoss, Snapshot, Store
from storage.api.errors import RecordDamaged
from storage.api.outbox import FOREVER_MS, ClaimNext, Failure, Settle
from storage.commit.committer import Committer
from storage.commit.queues import LEASE_MS

PARKED_LOOK_S: Final = 10.0
"""The interval of ``ParkedBacklogs.look``."""
FIRST_LOOK_S: Final = 1.0
"""How long a start waits for the count, which reads each message that is not indexed yet."""


class ParkedBacklog(NamedTuple):
    """The backlog of a removed sink or bridge, or the messages that no pattern of a bridge matches.

    name: the name of the sink or bridge.
    messages: how many messages are queued, also in the outbox.
    patterns: the removed patterns of a bridge that match these messages.
    is_configured: whether the bridge is still configured.
    """

    kind: Literal["sink", "bridge"]
    name: str
    messages: int
    snapshot: Snapshot
    patterns: Sequence[str] = ()
    is_configured: bool = False

    @property
    def is_removed(self) -> bool:
        """Whether this is the own backlog of a sink or bridge that is no longer configured."""
        return parked_name(self.snapshot.consumer.client_id) is None

    @property
    def deadline_ms(self) -> int:
        return self.snapshot.consumer.deadline_ms or 0

    @property
    def filters(self) -> list[bytes]:
        """The filters for which the record stores messages."""
        return [one.filter for one in self.snapshot.subscriptions if one.qos]

    @property
    def advice(self) -> str:
        """Why the messages are parked, and the cure."""
        filters = ", ".join(map(repr, self.patterns))
        if (parked := parked_name(self.snapshot.consumer.client_id)) is None:
            cure = (
                f"The {self.kind} is no longer configured, but still queues new messages. To "
                f"deliver them, configure it under the name {self.name!r} again, and restart. "
                "After a rename, that repeats what the new name has delivered meanwhile."
            )
        elif not self.is_configured:
            cure = (
                "The bridge is no longer configured. To deliver them, configure it under the name "
                f"{self.name!r} again, with an {parked[1]} pattern for {filters}, and restart."
            )
        else:
            cure = (
                f"No {parked[1]} pattern of the bridge matches them. To deliver them, restore the "
                f"pattern for {filters}, and restart."
            )
        discard = command("outbox", "discard", f"--{self.kind}", self.name)
        return f"{cure} To delete them now, run {discard}."


async def find_parked(store: Store, now_ms: int) -> list[ParkedBacklog]:
    """Return the parked backlogs, even if empty, earliest deadline first. Raises StoreError."""
    found: list[ParkedBacklog] = []
    configured: set[bytes] = set()  # a bridge's own record comes before its parked records
    for prefix in (SINK_PREFIX, BRIDGE_PREFIX):
        async for record in records_of(store, prefix):
            if record.deadline_ms is None:
                configured.add(record.client_id)
            else:
                with suppress(RecordDamaged):  # `check` reports the damage
                    if (snapshot := await store.snapshot(record.client_id)) is not None:
                        found.append(await _count(store, snapshot, now_ms, configured))
    return sorted((one for one in found if one.deadline_ms), key=lambda one: one.deadline_ms)


async def _count(
    store: Store, snapshot: Snapshot, now_ms: int, configured: Container[bytes]
) -> ParkedBacklog:
    client_id = snapshot.consumer.client_id
    messages = (await store.backlog(client_id, now_ms)).messages
    if parked := parked_name(client_id):
        patterns = await parked_filters(store, snapshot, messages, now_ms)
        is_configured = BRIDGE_PREFIX + parked[0].encode() in configured
        return ParkedBacklog("bridge", parked[0], messages, snapshot, patterns, is_configured)
    if client_id.startswith(BRIDGE_PREFIX):
        name = text_of(client_id.removeprefix(BRIDGE_PREFIX))
        return ParkedBacklog("bridge", name, messages, snapshot)
    queue = client_id.removeprefix(SINK_PREFIX)
    messages += sum(one.waiting for one in await store.outbox.backlog() if one.queue == queue)
    return ParkedBacklog("sink", text_of(queue), messages, snapshot)


async def delete_parked(
    committer: Committer, backlog: ParkedBacklog, why: Cause
) -> LostBacklog | None:
    """Delete a parked backlog with its record. Returns the stored loss. Raises StoreError."""
    record = backlog.snapshot.consumer
    if backlog.kind == "bridge":
        return await committer.delete(Discard(record.id, record.incarnation, why=why))
    # The record goes last, because only the record tells that the outbox queue is parked.
    messages = await _erase_queue(committer, backlog.name.encode())
    messages += (await committer.store.backlog(record.client_id, why.at_ms)).messages
    await committer.delete(Discard(record.id, record.incarnation))
    if not messages:
        return None
    filters = tuple((one.filter, one.from_offset) for one in backlog.snapshot.subscriptions)
    about = record.client_id, why.at_ms, why.kind, why.code, why.reason
    lost = LostBacklog(*about, record.cursor, committer.head, messages, filters)
    await committer.apply(RecordLoss(lost), retry=True)
    return lost


async def _erase_queue(committer: Committer, queue: bytes) -> int:
    """End the waiting messages of an outbox queue as expired, and return their number."""
    erased, more = 0, True
    while more:
        now_ms = committer.clock.now_ms()
        claimed = await committer.apply(ClaimNext(queue, now_ms, now_ms + LEASE_MS, is_early=True))
        ends = (Settle(one.credential, now_ms, Failure.EXPIRED) for one in claimed.messages)
        await asyncio.gather(*map(committer.apply, ends))
        erased, more = erased + len(claimed.messages), claimed.more
    return erased


class ParkedBacklogs:
    """Reports the parked backlogs of a running broker as problems, and deletes them when due.

    current: the backlogs with messages, as of the last ``look``.
    """

    def __init__(self, router: Router, losses: Losses) -> None:
        self._router = router
        self._committer = router.committer
        self._losses = losses
        self._problems = losses.events.problems
        self._first_deadline_ms = FOREVER_MS
        self.current: list[ParkedBacklog] = []

    async def look_briefly(self) -> None:
        """Look, but leave a slow count to the next ``look``. Raises StoreError."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FIRST_LOOK_S):
                await self.look()

    async def look(self) -> None:
        """Count the backlogs, and update their problems. Raises StoreError."""
        now_ms = self._committer.clock.now_ms()
        found = await find_parked(self._committer.store, now_ms)
        self._first_deadline_ms = found[0].deadline_ms if found else FOREVER_MS
        before, self.current = self.current, [one for one in found if one.messages]
        texts: dict[bytes, list[str]] = {}
        for one in self.current:
            left = duration_text(max(one.deadline_ms - now_ms, 0) / 1000)
            amount = (
                "1 queued message is"
                if one.messages == 1
                else f"{one.messages:,} queued messages are"
            )
            text = f"{amount} parked, and will be deleted in {left}. {one.advice}"
            texts.setdefault(_problem_id(one), []).append(text)
        for ended in set(map(_problem_id, before)) - texts.keys():
            self._problems.clear(ProblemKind.PARKED, ended)
        for name, parts in texts.items():
            self._problems.note(ProblemKind.PARKED, name, " ".join(parts), now_ms, is_new=False)

    async def delete_due(self) -> None:
        """Delete the backlogs whose deadline has come. Raises StoreError.

        Call this before sessions expire, which would leave the outbox queue of a sink behind.
        """
        now_ms = self._committer.clock.now_ms()
        if now_ms >= self._first_deadline_ms:
            found = await find_parked(self._committer.store, now_ms)
            for one in found:
                if one.deadline_ms <= now_ms:
                    await self.delete(one, Cause("expired", 0, "parked", now_ms))
            await self.look()

    async def delete(self, backlog: ParkedBacklog, why: Cause) -> LostBacklog | None:
        """Delete a backlog, and count and return its loss. Raises StoreError."""
        lost = await delete_parked(self._committer, backlog, why)
        self._router.deleted(backlog.snapshot.consumer.id, backlog.filters)
        self._losses.deleted(lost)
        if lost is not None and not lost.is_requested:
            text = f"{lost.messages} parked message(s) have reached their deadline"
            self._losses.events.add("skipped", _problem_id(backlog), why=text)
        return lost


def _problem_id(backlog: ParkedBacklog) -> bytes:
    return f"${backlog.kind}/{backlog.name}".encode()
