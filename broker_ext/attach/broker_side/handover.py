"""Starts and stops one handler as its ``Election`` decides."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from broker_ext.attach.broker_side.cuts import CutCalls
from broker_ext.attach.broker_side.election import Applicant, Election
from broker_ext.attach.broker_side.host_turns import HandlerTurns
from broker_ext.attach.broker_side.keeper import Keeper
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S
from broker_ext.attach.broker_side.memory import HandlerMemory
from broker_ext.attach.broker_side.stand_in import StandIn
from broker_ext.broker import Broker
from broker_ext.handlers.runner import HandlerRunner
from broker_ext.handlers.status import HandlerProcesses, HandlerUptime
from broker_ext.history.period import HistoryPeriod
from broker_ext.history.program_gaps import NEW_STORE, ProgramGap
from broker_ext.history.resume import is_blank
from broker_ext.wire.home import INLINE
from storage.api.errors import StoreError
from storage.commit.policy import Wait
from storage.system.tasks import Tasks, spawn

log = logging.getLogger("amqtt_durable.program")


class AttachedHandler:
    """One handler of attached programs. Between two processes, the session is offline.

    have_all_returned: tells whether the processes of the broker's last run have had time to attach.
    reports_new_session: the messages before the creation of the handler's session are a gap.
    """

    def __init__(self, broker: Broker, name: str, have_all_returned: Callable[[], bool]) -> None:
        self.name = name
        self.client_id = INLINE + name.encode()
        self.election = Election()
        self.reports_new_session = False
        self._broker = broker
        broker.handlers.attached[self.client_id] = self._processes
        self._have_all_returned = have_all_returned
        self._stand_ins: dict[Applicant, StandIn] = {}
        """Those of the processes that are still connected."""
        self._turns = HandlerTurns(broker, name)
        self._keeper = Keeper(broker, self.election, self._turns, self._store_with_batch)
        self.memory = HandlerMemory(broker, name, self.election, self._turns, self._keeper)
        self._opening = Tasks()
        self._cuts = CutCalls(broker.clock)
        self._stopping: asyncio.Task[None] | None = None
        """Stops the runner of ``election.running``."""
        self._why_stopping = ""
        self._uptime: HandlerUptime | None = None
        self._vacated_s = 0.0
        self._run_id: str | None = None
        self._started_ms = 0
        """Since when the process with ``_run_id`` has the handler, whatever its connection."""
        self._opening.spawn(self.remember())

    async def remember(self) -> None:
        """Tell the election who has had the handler, unless the election knows that already."""
        with suppress(StoreError):  # the next call tries again
            if not self.memory.is_loaded:
                await self.memory.load()
                self._store_with_batch()  # a process may have been elected meanwhile

    def _store_with_batch(self) -> None:
        self._broker.committer.join(self.memory, Wait.INTERVAL)

    def join(self, applicant: Applicant, stand_in: StandIn) -> None:
        """Take the offer of a process."""
        self._stand_ins[applicant] = stand_in
        self.election.join(applicant)
        self.advance()
        if applicant in self.election.standbys:
            text = "process %s stands by for the handler %r%s"
            log.info(text, applicant.name, self.name, applicant.origin)

    def leave(self, applicant: Applicant, why: str) -> asyncio.Task[None] | None:
        """Give a process no further call. Returns the task that waits for its calls. Idempotent."""
        self.election.withdraw(applicant)
        return self._stop_runner(why) if applicant is self.election.running else None

    def _stop_runner(self, why: str) -> asyncio.Task[None]:
        if self._stopping is None:
            self._why_stopping = why
            runner = self._broker.handlers.runners[self.client_id]
            runner.policy.is_stopping = True  # now, or a further call would count as a crash
            self._opening.cancel_nowait()
            self._keeper.stop()
            self._stopping = spawn(self._broker.handlers.remove(runner))
            self._stopping.add_done_callback(lambda _: self.advance())
        return self._stopping

    def disconnected(self, applicant: Applicant, why: str) -> None:
        """Note that the connection of a process has ended, with or without ``leave``."""
        self.leave(applicant, why)
        del self._stand_ins[applicant]
        self.advance()

    def advance(self) -> None:
        """Pass the handler on, if the last process has gone or yields, and its runner stops."""
        election, now_s = self.election, self._broker.clock.monotonic()
        last = election.running
        if last and self._stopping is None:
            if cause := election.must_yield(now_s, is_failing=self._is_failing):
                log.warning("process %s yields the handler %r: %s", last.name, self.name, cause)
                self._stop_runner(cause)
        elif last and self._stopping and self._stopping.done() and not self._is_leaving:
            self._turns.end(last, self._why_stopping)
            self._stopping, self._vacated_s = None, now_s
            election.vacate()
        if election.running is None and self.client_id in self._broker.inline.open:
            return  # the broker's own process has taken the name between two processes
        if elected := election.elect(now_s, have_all_returned=self._have_all_returned()):
            self._run(elected)
        if election.running and self._stopping is None:
            self._keeper.look(self._broker.handlers.runners[self.client_id].client)

    @property
    def _is_leaving(self) -> bool:
        """Whether the running process has withdrawn, and may still be ending its calls."""
        running = self.election.running
        return running in self._stand_ins and running not in self.election.attached

    @property
    def _is_failing(self) -> bool:
        """A handover would end a replay, so a replay stays with its process."""
        runner = self._broker.handlers.runners.get(self.client_id)
        if runner is None or (runner.client.replay and runner.client.replay.is_running):
            return False
        return runner.policy.is_waiting or runner.policy.is_pausing

    def _run(self, elected: Applicant) -> None:
        broker, stand_in = self._broker, self._stand_ins[elected]
        stand_in.turn, stand_in.cuts = self._turns.begin(elected, self.election.why), self._cuts
        self._store_with_batch()
        if elected.run_id != self._run_id:
            self._run_id, self._started_ms = elected.run_id, broker.clock.now_ms()
        broker.handlers.add(stand_in.handler, broker.publisher, self._started_ms, self._keeper)
        runner = broker.handlers.runners[self.client_id]
        runner.monitor.host, runner.monitor.cuts_text = elected.host, self._cuts.report
        if self._uptime is not None and broker.clock.monotonic() - self._vacated_s < DEPLOY_S:
            runner.monitor.uptime = self._uptime
        self._uptime = runner.monitor.uptime
        self._opening.spawn(self._look_at_queue(runner, elected))

    async def _look_at_queue(self, runner: HandlerRunner, elected: Applicant) -> None:
        """Read the stored retries and dead letters at once, as the start of a broker does."""
        with suppress(StoreError):  # the runner reports that it cannot receive
            if await runner.client.opened():
                self._keeper.look(runner.client)
                # A returning program has left its queue in another store.
                has_missed = elected.is_returning or self._broker.metrics.published
                is_reported, self.reports_new_session = self.reports_new_session, False
                if is_reported and has_missed and not runner.client.session_present:
                    await self._report_earlier_messages(tuple(runner.client.options.filters))
                await self._broker.handlers.look(runner)

    async def _report_earlier_messages(self, filters: tuple[bytes, ...]) -> None:
        broker = self._broker
        after, through = broker.opened.log.head, broker.committer.last
        since_ms = broker.opened.seen_ms
        gap = ProgramGap(self.client_id, NEW_STORE, after, through, since_ms, filters=filters)
        gaps = broker.losses.program_gaps
        gaps.add(gap)
        # A replay ends the report if history_filters has kept every message. Otherwise, a replay
        # is of use only if a message was stored all the same, for example for a webhook.
        if gaps.can_replay and any(broker.history.kept_since(name) is None for name in filters):
            period = HistoryPeriod(broker.committer, filters, since_ms, broker.clock.now_ms())
            if await period.is_empty():
                gaps.beyond_replay(gap)

    async def subscribed(self) -> None:
        """Wait until the next running process's filters are stored. Raises StoreError."""
        if self._stopping is not None and not self._is_leaving:
            await asyncio.wait([self._stopping])
        if (runner := self._broker.handlers.runners.get(self.client_id)) is not None:
            await runner.client.opened()
            await self._opening.wait()

    def _processes(self) -> HandlerProcesses:
        running, standbys = self.election.running, self.election.standbys
        return HandlerProcesses(
            running.pid if running else 0,
            [one.pid for one in standbys],
            [one.host if one else "" for one in (running, *standbys)],
            [one.address if one else "" for one in (running, *standbys)],
            list(self._turns.kept),
            [one.label if one else "" for one in (running, *standbys)],
            self.election.why,
            self._started_ms,
        )

    async def is_forgotten(self) -> bool:
        """Return whether no program is expected for the handler any more. Raises StoreError."""
        if not self._is_vacant:
            return False
        snapshot = await self._broker.store.snapshot(self.client_id)
        is_embedded = self.client_id in self._broker.inline.open
        return self._is_vacant and (snapshot is None or is_blank(snapshot) or is_embedded)

    @property
    def _is_vacant(self) -> bool:
        return not (self._stand_ins or self.election.running)

    def close(self) -> None:
        """End the reports on a forgotten handler."""
        del self._broker.handlers.attached[self.client_id]
        self.memory.drop()
        if self.client_id not in self._broker.inline.open:
            self._broker.inline.unopened.abandoned(self.client_id)  # which gives up its retries

    def stop(self) -> asyncio.Task[None] | None:
        """Let all processes leave, because the broker stops. Returns as ``leave`` does."""
        for applicant in self._stand_ins:
            self.leave(applicant, "the broker stops")
        return self._stopping
