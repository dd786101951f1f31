"""Checks that the shared log still works for a running shard.

The shard ends if the log was replaced or the shard was given up, because it may have missed
messages. A log that does not answer, or refuses records, is reported to the operator.
"""

import asyncio
import logging
from contextlib import suppress
from typing import Final

from broker_ext.metrics.shards import SharedLogState
from broker_ext.shards.coordination.member import LogMember
from broker_ext.shards.log.writer import STUCK_S
from storage.api.errors import StoreUnavailable

UNANSWERED_MAX: Final = 2
"""After this many unanswered requests in a row, the log counts as unavailable."""

log = logging.getLogger("amqtt_durable.shards")


class LogMonitor:
    """What one shard knows about the health of the log."""

    def __init__(self, member: LogMember) -> None:
        self._member = member
        self._looked_s = 0.0
        """When the last successful request for the log's state was sent."""
        self._unanswered = 0
        self._reported_trouble = ""

    async def refresh(self) -> None:
        """Fetch the log's state. Raises StoreUnavailable.

        Ends the shard if the log was replaced or the shard was given up.
        """
        member = self._member
        at = 0 if member.phase == "lost" else member.reader.at
        was_up, asked_s = member.phase == "up", asyncio.get_running_loop().time()
        asked_ms = member.broker.clock.now_ms()
        try:
            state = await member.connected.state()
        except StoreUnavailable:
            self._unanswered += 1
            raise
        self._unanswered = 0
        if state.id != member.log.id or state.last < at:
            why = "the shared log was replaced"
        elif was_up and member.index in state.given_up:
            why = "it is given up, so it may have missed messages"
        else:
            member.log, member.watch.given_up, self._looked_s = state, state.given_up, asked_s
            member.reader.note_stored(state.last)
            if state.last == at:  # records in flight are normally younger than STUCK_S
                member.effects.delivery.note_read_through(asked_ms - int(STUCK_S * 1000))
            return
        if not member.reader.is_halted:
            member.end(why)
        raise StoreUnavailable(why)

    async def confirm(self) -> None:
        """Check that the shard was not given up during a pause or stall.

        Raises StoreUnavailable.
        """
        if self._member.watch.woke_s > self._looked_s:
            await self.refresh()
        elif self._member.reader.is_stalled and self._unanswered < UNANSWERED_MAX:
            # Keep serving without NATS. If the refresh ends the shard, its commits fail anyway.
            with suppress(StoreUnavailable):
                await self.refresh()

    @property
    def trouble(self) -> str:
        """Why the shard cannot acknowledge messages, or "" if it can."""
        member = self._member
        if member.stream is None:
            return ""
        reader, writer = member.reader, member.writer
        if reader.problem:
            return reader.problem
        if not (writer.is_stuck and writer.refusal):
            catches_up = reader.at < reader.known and not reader.is_stalled
            is_silent = self._unanswered >= UNANSWERED_MAX or (writer.is_stuck and not catches_up)
            return "the shared log does not answer" if is_silent else ""
        because = f"; it {kept}" if (kept := self.kept_for()) else ""
        return f"the shared log refuses records ({member.writer.refusal}){because}"

    def report_trouble(self) -> None:
        """Log and record an event when ``trouble`` begins or ends."""
        trouble, before = self.trouble, self._reported_trouble
        if trouble and not before:
            log.error("no message is acknowledged: %s", trouble)
            self._member.broker.events.add("store_stopped", why=trouble)
        elif before and not trouble:
            log.warning("the shared log accepts messages again")
            self._member.broker.events.add("store_writes")
        self._reported_trouble = trouble

    def kept_for(self) -> str:
        """Return a phrase that names the shards which prevent trimming, or "" if none does."""
        states = (self._member.watch.state(shard) for shard in range(self._member.options.count))
        pinning = ", ".join(str(state.number) for state in states if state.pins_log)
        advice = "which has to catch up, or to be given up with `shards --give-up`"
        return pinning and f"is kept for shard {pinning}, {advice}"

    def log_state(self) -> SharedLogState:
        """Return the state of the log, as of the last ``refresh``."""
        return SharedLogState(self._member.log.bytes, self._member.log.bytes_max, self.trouble)
