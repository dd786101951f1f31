"""The store of one node among several: its commits are records of a log that all nodes apply.

A commit of the owner::

    apply the batch to the own copy, in a transaction        what cannot be applied is never logged
    append it to the log behind the last record applied      a majority has it, on disk
    commit the transaction, with the number of the record    no fsync: the log has it
    give out the outcomes                                    now a PUBACK may leave

Rule 1. The log decides who writes. Whoever does not know its last record cannot append, and whoever
        finds a record of somebody else in its place is *ousted*: it never writes again in this run.
Rule 2. An answer that does not come says nothing. The node looks at the log until it knows whether
        its record is there.
Rule 3. A node takes over with one record, behind all others. It has applied them by then, so it
        has every session, delivery and position of the owner before it.
Rule 4. A copy that does not fit the log is told so, and never mended.

Time is counted in beats, and a node hears its own: where it does not hear them it is cut off
itself, and knows nothing of the silence of others.
"""

from __future__ import annotations

import asyncio
import logging
import os
import uuid
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from threading import Event
from typing import Any, Final, TypeVar, cast

import msgspec

from storage.api import Batch, LogState, Opened, Outcome, TakeOver
from storage.clock import Clock
from storage.disk.store import DurableStore
from storage.errors import (
    CopyUnfit,
    Ousted,
    SealKeyMissing,
    StoreError,
    StoreUnavailable,
    StoreUnusable,
)
from storage.kv import WriteTxn
from storage.log.api import Log
from storage.log.beats import SILENT_BEATS, Beat, Node, Others, read_beat
from storage.log.records import FORMAT, digest, pack, read_head, unpack
from storage.rows.meta import Applied, read_applied

T = TypeVar("T")

BEAT_S: Final = 0.2
CUT_OFF_LOOKS: Final = 3
"""An owner that gets no answer of the log for so many looks, and hears none of the other nodes, is
cut off: they may have taken over, so it lets go of its clients. A look comes every SILENT_BEATS."""
AGAIN_S: Final = 0.05
STUCK_S: Final = 1.5
"""An append that takes longer is worth a line in the log."""
UNFIT_LOOKS: Final = 50
"""How often a log may seem to end before a copy does, while its engine chooses another leader."""

log = logging.getLogger("amqtt_durable.cluster")


class Copy:
    """A Store (see storage.api) whose ``open`` returns when this node is the owner.

    ousted: called once, when this node may not write any more, or cannot know whether it may.
    moved: called when an operator wants another node to be the owner: ``close`` this one.
    """

    def __init__(
        self,
        disk: DurableStore,
        shared: Log,
        clock: Clock,
        node: str,
        *,
        ousted: Callable[[StoreError], None],
        moved: Callable[[], None] = lambda: None,
        address: tuple[str, int] = ("", 0),
        beat_s: float = BEAT_S,
    ) -> None:
        self.disk, self.name = disk, disk.name
        self.node = node
        self.others = Others(node)
        self.key = os.urandom(16)
        """For connections that other nodes pass on to this one."""
        self.owns = 0
        """Number of the record that made this node the owner; 0 = it is not."""
        self._owned = 0
        """Number of the last record that made another node the owner."""
        self._log = shared
        self._clock = clock
        self._ousted: Callable[[StoreError], None] | None = ousted
        self._moved = moved
        self._heir = ""
        """The node that is to be the owner next."""
        self.trouble = ""
        """Why this node cannot take over or, as the owner, cannot write."""
        self._address = address
        self._beat_s = beat_s
        self._mark = os.urandom(8)
        self._at = Applied()
        """The last record that was read, while another node writes."""
        self._logged = 0
        """Number of the last record that this node appended."""
        self._closing = Event()
        self._is_appending = False
        self._pieces: list[bytes] = []
        """Of a batch whose last record was not read yet."""
        self._batches: list[tuple[Batch, Applied]] = []
        """That were read to their last record, which stands beside them, and are not applied."""
        self._heard = asyncio.Event()
        self._silence = 0
        """Beats of this node since the owner was heard, or wrote something."""
        self._owner_ms = 0
        """The clock of the owner, less the monotonic one of this node; 0 = it was not heard."""
        self._left = b""
        """Mark of the last owner that said that it leaves."""
        self._is_alone = True
        """No other node was heard since the last look."""
        self._tasks: list[asyncio.Task[None]] = []
        self._loop = asyncio.get_running_loop()

    def __getattr__(self, name: str) -> Any:
        """Reads are those of the local replica."""
        return getattr(self.disk, name)

    # ------------------------------------------------------------------------- life cycle

    async def open(self, *, now_ms: int = 0) -> Opened:
        """Follow the log until nobody owns it, and take over: that may take for ever.

        now_ms: is not used, since nobody knows how long ago it was.
        Raises CopyUnfit, and what opening the copy raises.
        """
        del now_ms
        self._at, _ = await self.disk.open_copy()
        try:
            await self._log.listen(self._hear)
            self._spawn(self._beat_on())
            opened = await self._succeed()
        except BaseException as error:
            self.trouble = str(error)
            await self.close()
            raise
        self._spawn(self._watch())
        return opened

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        """Run it until this node closes. Without it the node would go on blindly."""

        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                log.critical("a part of the node has failed", exc_info=error)
                self._oust(Ousted("a part of the node has failed"))

        task = asyncio.ensure_future(work)
        task.add_done_callback(ended)
        self._tasks.append(task)

    async def close(self) -> None:
        """Finish what was submitted, and say that another node may take over. Idempotent."""
        if self._closing.is_set():
            return
        self._closing.set()
        tasks, self._tasks = self._tasks, []
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.disk.close()
        with suppress(StoreUnavailable):
            await self._log.beat(msgspec.msgpack.encode(self._beat(leaves=True)))
        self.owns = 0
        await self._log.close()

    # -------------------------------------------------------------------------- following

    async def _succeed(self) -> Opened:
        """Follow the owner, and the one after it, until it is this node's turn."""
        told, is_compared = "", False
        while True:
            self._heard.clear()
            try:
                if not is_compared:
                    await self._compare()
                    is_compared = True
                before = self._at.sequence
                await self._read_on()
                owner = self.others.owner()
                if owner is not None and self._at.sequence == before != owner.applied:
                    await self._read_to_the_end()  # or what it needs next is there no more
                if self._silence >= SILENT_BEATS:
                    return await self._take_over()
                told = ""
            except Ousted:
                self._silence = 0  # another one was faster: it will be heard
            except StoreUnavailable as error:
                if str(error) != told:
                    log.warning("the log cannot be followed now: %s", error)
                told = str(error)
            await self._heard.wait()

    async def _compare(self) -> None:
        """Raise CopyUnfit if the log has another record in the place of the last one applied."""
        at = self._at
        found = await self._log.entry(at.sequence) if at.sequence else None
        if found is not None and digest(found) != at.digest:
            raise self._unfit(f"the log has another record {at.sequence}")

    async def _read_on(self) -> None:
        while records := await self._log.read_on(self._at.sequence):
            for record in records:
                await self._take(record)
            await self._apply()

    async def _read_to_the_end(self) -> None:
        """Apply every record there is now. Raises CopyUnfit where that cannot be."""
        looks = 0
        while True:
            await self._read_on()
            first, last = await self._log.ends()
            at = self._at.sequence
            if at == last:
                return
            if at + 1 < first:
                raise self._unfit(f"its last record is {at}, and the log begins with {first}")
            if at > last:
                looks += 1
                if looks == UNFIT_LOOKS:
                    raise self._unfit(f"it has record {at}, and the log ends with {last}")
                await asyncio.sleep(self._beat_s)
            elif (record := await self._log.entry(at + 1)) is not None:
                await self._take(record)
                await self._apply()

    async def _take(self, record: bytes) -> None:
        """Look at the next record of the log; ``_apply`` applies it."""
        number = self._at.sequence + 1
        try:
            head = read_head(record)
        except ValueError:  # this member of the engine may be the only one that has it so
            record = await self._log.entry(number) or record
            try:
                head = read_head(record)
            except ValueError as error:
                raise self._unfit(f"record {number} of the log cannot be read: {error}") from error
        at = Applied(number, digest(record))
        if at.digest == self._at.digest:  # it is there twice: both of two tries arrived
            self._at = at
            return
        if head.format > FORMAT:
            raise self._too_old(f"record {number} has format {head.format}, and it knows {FORMAT}")
        if head.before != self._at.digest:
            raise self._unfit(f"record {at.sequence} of the log follows another one than it has")
        if self._pieces and read_head(self._pieces[0]).mark != head.mark:
            self._pieces.clear()  # their writer did not finish
        self._pieces.append(record)
        self._at = at
        if head.mark != self._left:
            self._silence = 0
        if not head.goes_on:
            pieces, self._pieces = self._pieces, []
            await self._gather(await self._unpack(pieces, at.sequence), at)

    async def _unpack(self, pieces: list[bytes], number: int) -> Batch:
        """The batch that ends with a record. If this node lacks its key, wait until it has it."""
        while True:
            try:
                return unpack(pieces, self.disk.keyring)
            except ValueError as error:
                raise self._too_old(f"record {number} has what it does not know") from error
            except SealKeyMissing as error:
                if self.disk.keyring is None:
                    raise
                if self.trouble != str(error):
                    log.error("the copy stands still at record %d: %s", number, error)  # noqa: TRY400
                self.trouble = str(error)
                await asyncio.sleep(1)

    async def _gather(self, batch: Batch, at: Applied) -> None:
        """Have a batch applied, with others if it can be."""
        for op in batch.ops:
            if type(op) is TakeOver:
                await self._apply()  # all before it, to compare what is there then
                self._must_fit(op, at, await self.disk.log())
                self._owned = at.sequence
                log.info("node %s owns the cell (record %d)", op.node.decode(), at.sequence)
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
                self.trouble = str(error)
                log.warning("the copy cannot take record %d: %s", ends[-1].sequence, error)
                await asyncio.sleep(1)
            except Exception as error:
                # its owner could: the copies differ, or one of us has a bug
                reason = f"records up to {ends[-1].sequence} cannot be applied"
                raise self._unfit(reason) from error
            else:
                self.trouble = ""
                return

    def _must_fit(self, op: TakeOver, at: Applied, state: LogState) -> None:
        """Raise CopyUnfit if whoever takes over has another store than this one."""
        fits = (op.db_id, op.boot, op.head) == (state.db_id, state.boot + 1, state.head)
        if at.sequence == 1 and op.node != self.node.encode():
            fits = state.boot == 0 and op.boot == 1  # both were empty
        if not fits:
            raise self._unfit("it belongs to another store, or began when that was in use already")

    def _unfit(self, reason: str) -> CopyUnfit:
        return CopyUnfit(
            str(self.disk.directory),
            f"it does not fit the log: {reason}. Nothing was changed. If another node owns the"
            " sessions, put a backup of it in this place; else see `amqtt-durable docs cluster`",
        )

    def _too_old(self, reason: str) -> StoreUnusable:
        where = str(self.disk.directory)
        return StoreUnusable(where, f"use the version of the other nodes; of this one, {reason}")

    # ------------------------------------------------------------------------- taking over

    async def _take_over(self) -> Opened:
        """Raises Ousted if another node was faster."""
        await self._read_to_the_end()
        if self._silence < SILENT_BEATS:
            raise Ousted("another node was faster")
        await self._compare()  # the log may have lost a record, and got another one in its place
        state = await self.disk.log()
        generation, minted = state.generation, ""
        if self._at.sequence == 0:
            generation = uuid.uuid4().hex
            minted = "a log begins with this store" if state.boot else "created"
        if self._owner_ms:  # so that nothing expires because the clocks of two nodes differ
            self._clock.go_on_from(self._owner_ms + int(self._clock.monotonic() * 1000))
        op = TakeOver(
            state.db_id,
            generation,
            state.boot + 1,
            state.head,
            self._clock.now_ms(),
            self.disk.bytes_max(state),
            minted,
            self.node.encode(),
        )
        done: asyncio.Future[list[Outcome] | BaseException] = self._loop.create_future()
        self.disk.submit(
            Batch([], [op]), partial(_settle, done), partial(self._log_behind, self._at)
        )
        result = await done
        if isinstance(result, BaseException):
            raise result
        self.owns = self._logged
        return cast("Opened", result[0])

    # ----------------------------------------------------------------------------- writing

    def submit(self, batch: Batch, done: Callable[[list[Outcome] | BaseException], None]) -> None:
        """See storage.api.Store."""
        self.disk.submit(batch, done, self._log_it)

    def _log_it(self, batch: Batch, txn: WriteTxn) -> None:
        """Append a batch that was applied and is not committed. In the writer's thread."""
        self._log_behind(read_applied(txn), batch, txn)

    def _log_behind(self, at: Applied, batch: Batch, txn: WriteTxn) -> None:
        size, keyring = self._log.record_bytes_max, self.disk.keyring
        for record in pack(batch, at.digest, self._mark, size, keyring):
            at = self._append(at, record)
        at.write(txn)

    def _append(self, at: Applied, record: bytes) -> Applied:
        """Append a record behind another one, whatever answers are lost (rule 2). Raises Ousted."""
        begun_s, is_told = self._clock.monotonic(), False
        self._is_appending = True
        self.disk.go_on()  # this thread is about to wait
        while not self._log.append(at.sequence, record):
            if not is_told and self._clock.monotonic() - begun_s > STUCK_S:
                is_told = True
                self.trouble = "the log takes no records"
                log.error("the log takes no records: nothing is acknowledged until it does")
            try:
                found = self._log.look(at.sequence + 1)
            except StoreUnavailable:
                found = None
            if found is None:
                if self._closing.wait(AGAIN_S):
                    raise StoreUnavailable("the store is closed")
            elif found == record:
                break
            elif digest(found) == at.digest:  # the one before is there twice
                at = Applied(at.sequence + 1, at.digest)
            else:
                is_ours = self._is_ours(found)
                reason = "the store did not take what the log has"
                error = Ousted(reason if is_ours else "another node writes to the log")
                self._loop.call_soon_threadsafe(self._oust, error)
                raise error
        self._is_appending = False
        if is_told:
            self.trouble = ""
            seconds = self._clock.monotonic() - begun_s
            log.warning("the log takes records again after %.1f s", seconds)
        self._logged = at.sequence + 1
        return Applied(self._logged, digest(record))

    def _is_ours(self, record: bytes) -> bool:
        """Whether this run of this node has written a record."""
        try:
            return read_head(record).mark == self._mark
        except ValueError:
            return False  # it is damaged

    def _oust(self, error: Ousted) -> None:
        was_owner, self.owns = self.owns, 0
        if was_owner and self._ousted is not None:
            ousted, self._ousted = self._ousted, None
            ousted(error)

    # ------------------------------------------------------------------------------- beats

    def _beat(self, *, leaves: bool = False) -> Beat:
        applied = max(self._at.sequence, self._logged)
        return Beat(
            self.node,
            self._mark,
            applied,
            self.owns,
            leaves,
            self._address,
            self.key,
            heir=self._heir,
            trouble=self.trouble,
            now_ms=self._clock.now_ms(),
        )

    async def _beat_on(self) -> None:
        while True:
            with suppress(StoreUnavailable):
                await self._log.beat(msgspec.msgpack.encode(self._beat()))
            await asyncio.sleep(self._beat_s)

    def _hear(self, said: bytes) -> None:
        """A beat of any node."""
        try:
            beat = read_beat(said)
        except (msgspec.DecodeError, ValueError):
            return
        if beat.mark == self._mark:
            self._silence += 1
            self.others.age()
            self._heard.set()
            return
        if not beat.node:
            if self.owns and not self._heir and beat.heir != self.node:
                self._heir = beat.heir
                self._moved()
            return
        self.others.hear(beat)
        self._is_alone = False
        if beat.owns and beat.owns >= self._owned:  # a former owner may not know that it is none
            self._silence = SILENT_BEATS if beat.leaves and beat.heir in ("", self.node) else 0
            owner_ms = beat.now_ms - int(self._clock.monotonic() * 1000)
            self._owner_ms = max(self._owner_ms, owner_ms)  # of the beat that came fastest
            if beat.leaves:
                self._left = beat.mark
            self._heard.set()

    async def move(self, node: str) -> None:
        """Ask the owner to leave, and this node to follow it. Raises StoreUnavailable."""
        await self._log.beat(msgspec.msgpack.encode(Beat("", os.urandom(8), 0, heir=node)))

    def known(self) -> list[Node]:
        """This node, the others that are there or were a moment ago, and those in trouble."""
        return [Node(self._beat()), *self.others.near()]

    async def _watch(self) -> None:
        """As the owner: look whether this node still is, and whether it can know."""
        unanswered = lost = 0
        while True:
            self._is_alone = True
            logged = self._logged
            await asyncio.sleep(self._beat_s * SILENT_BEATS)
            is_stuck = self._is_appending and self._logged == logged
            logged = self._logged
            try:
                last = (await self._log.ends()).last
                found = await self._log.entry(logged + 1) if last > logged else None
            except StoreUnavailable:
                last, found, is_stuck = logged, None, True
            # an answer alone proves nothing: a member that is cut off, too, may have given it
            unanswered = unanswered + 1 if is_stuck and self._is_alone else 0
            has_others = any(not node.beat.leaves for node in self.others.near())
            if unanswered >= CUT_OFF_LOOKS and has_others:
                self._oust(Ousted("this node is cut off from the log, and from all others"))
            lost = lost + 1 if last < logged else 0
            if lost * SILENT_BEATS >= UNFIT_LOOKS:
                self._oust(Ousted(f"the log ends with record {last}, and {logged} was in it"))
            if found is not None and not self._is_ours(found):
                self._oust(Ousted("another node has taken over"))


def _settle(future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)
