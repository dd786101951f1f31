"""Applies the records of the log to a node's replica, and checks that the two fit."""

from __future__ import annotations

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
"""How often a log may seem to end before a replica does, while its engine chooses another
leader."""

log = logging.getLogger("amqtt_durable.cluster")


class ReplicaOutdated(Exception):
    """The log cannot bring this replica up to date. Its text says why."""


class LogFollower:
    """Applies the records of the log to the replica of one node.

    The coroutines raise StoreUnavailable, Outdated, and StoreUnusable if the node has to stop.

    disk: the replica.
    shared: the log.
    node: the name of this node.
    heartbeat_s: the time between two heartbeats.
    saw: is called for each record, and for a takeover again with its number.
    report: is called with the reason why the replica stands still.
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
        """Id and generation of the replica, "" = it is empty."""
        self.upgrades = False
        """The last record is of an older store format."""
        self.at = Applied()
        """The last record that was read, while another node writes."""
        self._fragments: list[bytes] = []
        """Of a batch whose last record was not read yet."""
        self._batches: list[tuple[Batch, Applied]] = []
        """That were read to their last record, which stands beside them, and are not applied."""

    async def open(self) -> None:
        """Open the replica, or create an empty one."""
        self.at, state = await self.disk.open_replica()
        snapshot.clean_up(self.disk.directory)
        self.store, self._opened_at = store_of(state), self.at.sequence
        self._fragments.clear()
        self._batches.clear()

    async def compare(self) -> None:
        """Raise ReplicaMismatch if the log has another record in the place of the last one
        applied."""
        at = self.at
        if not at.sequence:
            return
        found = await self._log.entry(at.sequence)
        if found is not None and digest(found) != at.digest:
            raise self.mismatch(f"the log has another record {at.sequence}")
        self.upgrades = True  # unless the record is there to say otherwise
        with suppress(ValueError):
            self.upgrades = read_head(found or b"").store_format < meta.FORMAT

    async def catch_up(self, announced: int | None) -> None:
        """Read as far as the owner says that it has committed. To read a large batch while it is
        being written would take bandwidth from the commit that everybody waits for.

        announced: None = no owner is heard.
        """
        before = self.at.sequence
        if announced is None:
            await self._read_on()
            if before == self.at.sequence:  # a log that was trimmed past it gives nothing, too
                await self.read_to_the_end()
            return
        await self._read_on(announced)
        is_stuck = before == self.at.sequence < announced
        if is_stuck or self._opened_at > announced:
            await self.read_to_the_end()

    async def peek(self) -> None:
        """Read once beyond what was announced, unless a large batch is being written: the owner
        may have died, and its last records should not delay the takeover."""
        if not self._fragments:
            await self._read_on(self.at.sequence + 1)

    async def _read_on(self, through: float = math.inf) -> None:
        while self.at.sequence < through and (records := await self._log.read_on(self.at.sequence)):
            for record in records:
                await self._take(record)
            await self._apply()

    async def read_to_the_end(self) -> None:
        """Apply every record there is now. Raises ReplicaMismatch where that cannot be."""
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
        """Look at the next record of the log; ``_apply`` applies it."""
        number = self.at.sequence + 1
        try:
            head = read_head(record)
        except ValueError:  # this member of the engine may be the only one that has it so
            record = await self._log.entry(number) or record
            try:
                head = read_head(record)
            except ValueError as error:
                raise self.mismatch(
                    f"record {number} of the log cannot be read: {error}"
                ) from error
        at = Applied(number, digest(record))
        if at.digest == self.at.digest:  # it is there twice: both of two tries arrived
            self.at = at
            return
        if head.format > FORMAT:
            raise self.too_old(f"record {number} has format {head.format}, and it knows {FORMAT}")
        if head.store_format > meta.FORMAT:
            found = f"record {number} is of store format {head.store_format}"
            raise self.too_old(f"{found}, and it knows {meta.FORMAT}")
        if head.before != self.at.digest:
            raise self.mismatch(f"record {at.sequence} of the log follows another one than it has")
        if self._fragments and read_head(self._fragments[0]).mark != head.mark:
            self._fragments.clear()  # their writer did not finish
        self._fragments.append(record)
        self.at = at
        self._saw(head, 0)
        if not head.continues:
            fragments, self._fragments = self._fragments, []
            await self._gather(await self._unpack(fragments, at.sequence), at, head)

    async def _unpack(self, fragments: list[bytes], number: int) -> Batch:
        """The batch that ends with a record. If this node lacks its key, wait until it has it."""
        while True:
            try:
                return unpack(fragments, self.disk.keyring)
            except ValueError as error:
                raise self.too_old(f"record {number} has what it does not know") from error
            except SealKeyMissing as error:
                if self.disk.keyring is None:
                    raise
                self._report(f"the replica waits at record {number}: {error}")
                await asyncio.sleep(1)

    async def _gather(self, batch: Batch, at: Applied, head: Head) -> None:
        """Have a batch applied, with others if it can be."""
        for op in batch.ops:
            if type(op) is TakeOver:
                await self._apply()  # all before it, to compare what is there then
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
        """Commit what another node has logged, in one transaction, however long it takes."""
        if not self._batches:
            return
        batches, ends = zip(*self._batches, strict=True)
        self._batches.clear()
        while True:
            try:
                await self.disk.follow(batches, ends[-1])
            except StoreUnavailable as error:
                self._report(f"the replica cannot take record {ends[-1].sequence}: {error}")
                await asyncio.sleep(1)
            except Exception as error:
                # its owner could: the replicas differ, or one of us has a bug
                reason = f"records up to {ends[-1].sequence} cannot be applied"
                raise self.mismatch(reason) from error
            else:
                return

    def _must_fit(self, op: TakeOver, at: Applied, state: LogState) -> None:
        """Raise ReplicaMismatch if whoever takes over has another store than this one."""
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
        return StoreUnusable(where, f"use the version of the other nodes; of this one, {reason}")


def store_of(state: LogState | TakeOver) -> str:
    """Id and generation of a store, "" = it was never used."""
    return f"{state.db_id}/{state.generation}" if state.boot else ""
