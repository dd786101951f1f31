"""Keeps a standby's replica up to date, by applying the records of the log.

Applying records to the wrong store would corrupt it. So this module checks that each record
continues the replica's last record, and that each new owner has the same store.

The *follower* here follows the cluster's log, and is unrelated to the followers of the history.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from storage.api import Batch, LogState, TakeOver
from storage.api.errors import ReplicaMismatch, SealKeyMissing, StoreUnavailable, StoreUnusable
from storage.disk.store import DurableStore
from storage.log import snapshot
from storage.log.api import Log
from storage.log.records import FORMAT, Head, digest, read_head, unpack
from storage.rows import meta
from storage.rows.meta import Applied

MISMATCH_CHECKS: Final = 50
"""How many checks may find the log shorter than the replica, before that is a mismatch.

The log can seem shorter while its servers elect a new leader.
"""

log = logging.getLogger("amqtt_durable.cluster")


class ReplicaOutdated(Exception):
    """The log cannot bring this replica up to date. Its text says why."""


class LogFollower:
    """Applies the records of the log to the replica of one node.

    The coroutines raise StoreUnavailable, ReplicaOutdated, and StoreUnusable if the node must stop.

    disk: the replica.
    shared: the log.
    node: the name of this node.
    heartbeat_s: the time between two heartbeats.
    saw: is called with each record's header and 0, and for a takeover again with its number.
    report: is called with the reason why the replica makes no progress.
    """

    def __init__(
        self,
        disk: DurableStore,
        shared: Log,
        node: str,
        heartbeat_s: float,
        saw: Callable[[Head, int], None],
        report: Callable[[str], None],
    ) -> None:
        self.disk = disk
        self.node = node
        self._log = shared
        self._heartbeat_s = heartbeat_s
        self._saw = saw
        self._report = report
        self._opened_at = 0
        self.store = ""
        """The id and generation of the replica, or "" if the replica is empty."""
        self.upgrades = False
        """The last applied record may have an older store format, so a takeover is an upgrade."""
        self.at = Applied()
        """The last record that this node has read as a standby."""
        self._fragments: list[bytes] = []
        """The records of a batch whose last record has not been read yet."""
        self._batches: list[tuple[Batch, Applied]] = []
        """Complete batches that are not applied yet, each with the position of its last record."""

    async def open(self) -> None:
        """Open the replica, or create an empty one."""
        self.at, state = await self.disk.open_replica()
        snapshot.clean_up(self.disk.directory)
        self.store, self._opened_at = store_of(state), self.at.sequence
        self._fragments.clear()
        self._batches.clear()

    async def compare(self) -> None:
        """Raise ReplicaMismatch if the last applied record differs from the log's record."""
        at = self.at
        if not at.sequence:
            return
        found = await self._log.entry(at.sequence)
        if found is not None and digest(found) != at.digest:
            raise self.mismatch(
                f"record {at.sequence} of the log differs from the record that it has applied"
            )
        self.upgrades = True  # unless the record is there to say otherwise
        with suppress(ValueError):
            self.upgrades = read_head(found or b"").store_format < meta.FORMAT

    async def catch_up(self, announced: int | None) -> None:
        """Apply the records that the owner has announced as committed.

        Reading a large batch while it is being written would take bandwidth from that commit.

        announced: the owner's last committed record, or None without a heartbeat from an owner.
        """
        before = self.at.sequence
        if announced is None:
            await self._read_on()
            if before == self.at.sequence:  # check whether the next record was trimmed
                await self.read_to_the_end()
            return
        await self._read_on(announced)
        is_stuck = before == self.at.sequence < announced
        if is_stuck or self._opened_at > announced:
            await self.read_to_the_end()

    async def peek(self) -> None:
        """Read once beyond the announced record, unless a large batch is being written.

        The owner may have died, and reading its last records should not delay the takeover.
        """
        if not self._fragments:
            await self._read_on(self.at.sequence + 1)

    async def _read_on(self, through: float = math.inf) -> None:
        while self.at.sequence < through and (records := await self._log.read_on(self.at.sequence)):
            for record in records:
                await self._take(record)
            await self._apply()

    async def read_to_the_end(self) -> None:
        """Apply all records up to the log's current end.

        Raises ReplicaOutdated if a needed record was trimmed, and ReplicaMismatch if the replica is
        ahead of the log.
        """
        looks = 0
        while True:
            first, last = await self._log.ends()
            before = self.at.sequence
            await self._read_on(last)
            at = self.at.sequence
            if before <= last <= at:
                return
            if at + 1 < first:
                raise ReplicaOutdated(f"its last record is {at}, and the log begins with {first}")
            if at > last:
                looks += 1
                if looks == MISMATCH_CHECKS:
                    raise self.mismatch(f"it has record {at}, and the log ends with {last}")
                await asyncio.sleep(self._heartbeat_s)
            elif (record := await self._log.entry(at + 1)) is not None:
                await self._take(record)
                await self._apply()

    async def _take(self, record: bytes) -> None:
        """Validate the next record, and queue its batch for ``_apply`` once it is complete."""
        number = self.at.sequence + 1
        try:
            head = read_head(record)
        except ValueError:  # only one server's copy may be damaged, so ask the leader
            record = await self._log.entry(number) or record
            try:
                head = read_head(record)
            except ValueError as error:
                raise self.mismatch(
                    f"record {number} of the log cannot be read: {error}"
                ) from error
        at = Applied(number, digest(record))
        if at.digest == self.at.digest:  # a retried append was stored twice
            self.at = at
            return
        if head.format > FORMAT:
            raise self.too_old(
                f"record {number} has format {head.format}, and this node reads up to format "
                f"{FORMAT}"
            )
        if head.store_format > meta.FORMAT:
            found = f"record {number} is of store format {head.store_format}"
            raise self.too_old(f"{found}, and this node reads up to format {meta.FORMAT}")
        if head.before != self.at.digest:
            raise self.mismatch(
                f"record {at.sequence} of the log does not follow the last record that it has "
                "applied"
            )
        if self._fragments and read_head(self._fragments[0]).mark != head.mark:
            self._fragments.clear()  # their writer did not finish
        self._fragments.append(record)
        self.at = at
        self._saw(head, 0)
        if not head.continues:
            fragments, self._fragments = self._fragments, []
            await self._gather(await self._unpack(fragments, at.sequence), at, head)

    async def _unpack(self, fragments: list[bytes], number: int) -> Batch:
        """Decode a batch. If its key is missing from the keyring, wait for the key to be added."""
        while True:
            try:
                return unpack(fragments, self.disk.keyring)
            except ValueError as error:
                raise self.too_old(
                    f"record {number} has content that this node cannot read"
                ) from error
            except SealKeyMissing as error:
                if self.disk.keyring is None:
                    raise
                self._report(f"the replica waits at record {number}: {error}")
                await asyncio.sleep(1)

    async def _gather(self, batch: Batch, at: Applied, head: Head) -> None:
        """Queue a batch for ``_apply``. A takeover is first checked against the replica."""
        for op in batch.ops:
            if type(op) is TakeOver:
                await self._apply()  # the check needs the state just before the takeover
                self._must_fit(op, at, await self.disk.log())
                if head.upgrades and op.node != self.node.encode():
                    raise ReplicaOutdated("the cluster was upgraded to another store format")
                self.store = store_of(op)
                self._saw(head, at.sequence)
                log.info("node %s has taken over (record %d)", op.node.decode(), at.sequence)
        if head.store_format < meta.FORMAT:
            batch.older_format = head.store_format
        self._batches.append((batch, at))

    async def _apply(self) -> None:
        """Commit the queued batches in one transaction. Retries while the store is unavailable."""
        if not self._batches:
            return
        batches, ends = zip(*self._batches, strict=True)
        self._batches.clear()
        while True:
            try:
                await self.disk.follow(batches, ends[-1])
            except StoreUnavailable as error:
                self._report(f"the replica cannot apply record {ends[-1].sequence}: {error}")
                await asyncio.sleep(1)
            except Exception as error:
                # The owner could apply these batches, so the replicas differ or there is a bug.
                reason = f"records up to {ends[-1].sequence} cannot be applied"
                raise self.mismatch(reason) from error
            else:
                return

    def _must_fit(self, op: TakeOver, at: Applied, state: LogState) -> None:
        """Raise ReplicaMismatch if the new owner's store differs from this replica."""
        fits = (op.db_id, op.boot, op.head) == (state.db_id, state.boot + 1, state.head)
        if at.sequence == 1 and not state.boot:
            if op.boot > 1:
                raise ReplicaOutdated("the log began with a store that was in use already")
        elif not fits or (at.sequence == 1 and op.node != self.node.encode()):
            raise self.mismatch("the cluster began with another store")

    def mismatch(self, reason: str) -> ReplicaMismatch:
        return ReplicaMismatch(
            str(self.disk.directory),
            f"it does not fit the log: {reason}. Nothing was changed. Keep this directory: it may"
            ' hold sessions that the cluster lacks. See "A store that does not fit" in'
            " `amqtt-durable docs cluster`",
        )

    def too_old(self, reason: str) -> StoreUnusable:
        where = str(self.disk.directory)
        return StoreUnusable(where, f"use the version of the other nodes: {reason}")


def store_of(state: LogState | TakeOver) -> str:
    """Return the id and generation of a store, or "" if the store was never used."""
    return f"{state.db_id}/{state.generation}" if state.boot else ""
