"""One broker, its store, its clients and its plugins, moved step by step by a ``Chooser``."""

import contextlib
import logging
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from broker_ext.broker import Broker as Core
from broker_ext.config.settings import Settings
from broker_ext.sessions.peer import CloseKind, CloseReason, Grant
from broker_ext.sessions.plugin_subscriptions import subscribe
from broker_ext.wire import ConnectWill, Properties
from broker_ext.wire.properties import Property
from storage.api import Acquire, Advance, Batch, Entry, Prune, StoreWill, Will
from storage.api.errors import StoreError
from tests.exploration.choices import Chooser, Option, Usual
from tests.exploration.clients import Identity, Link
from tests.exploration.loop import ControlledLoop, LoopClock
from tests.exploration.promises import Ledger
from tests.exploration.store import ControlledStore

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine

    from tests.exploration.clients import Step

__all__ = ["Violation", "World"]

STEPS_MAX = 20_000
"""A run with more steps is a livelock. No scenario needs a tenth of this number."""


class Violation(AssertionError):
    """A promise was broken. The message has the promise, the schedule and the trace."""


class _Errors(logging.StreamHandler):  # any other handler gets its records one iteration later
    """Reports each exception that the broker logs as a violation."""

    def __init__(self, ledger: Ledger) -> None:
        super().__init__()
        self.setLevel(logging.ERROR)
        self._ledger = ledger

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[0] is not None:
            self._ledger.broken(f"logged: {record.getMessage()}: {record.exc_info[1]!r}")


class World:
    """One run of a scenario.

    checks_acl: whether topic plugins are asked about every packet.
    slow: the plugin hooks whose answers the chooser can delay.
    faults: how many commits and reads may fail.
    forbidden: the topics and filters that the plugins deny.
    """

    def __init__(
        self,
        chooser: Chooser,
        *,
        settings: Settings | None = None,
        checks_acl: bool = False,
        slow: frozenset[str] = frozenset(),
        faults: int = 0,
    ) -> None:
        self.chooser = chooser
        self.loop = ControlledLoop()  # type: ignore[abstract]
        self.clock = LoopClock(self.loop)
        self.checks_acl = checks_acl
        self.slow = slow
        self.faults = faults
        self.forbidden: set[bytes] = set()
        self.unanswered: set[bytes] = set()
        """Wills whose last question to the plugins has no answer."""
        self.links: list[Link] = []
        self.identities: dict[bytes, Identity] = {}
        self.questions: list[tuple[str, Link | None, asyncio.Future[None]]] = []
        self.events: list[tuple[str, Callable[[World], bool], Callable[[World], None]]] = []
        self.flags: set[str] = set()
        self.trace: list[str] = []
        self.taken: dict[int, int] = {}
        self.points = 0
        self.steps = 0
        self.ledger = Ledger(self)
        self.store = ControlledStore(self.ledger)
        self.outsiders = False
        """Whether another writer bypasses the registry, so that refused writes are expected."""
        self.forgets = False
        """Sessions are pruned or expire: they may be deleted, if their clients are told."""
        self.is_ordered = False
        """Unless the clock shows a stall, each topic must keep its order across QoS."""
        self.stopped = False
        self._intruders = 0
        self._errors = _Errors(self.ledger)
        with self.loop.running():
            settings = replace(settings or Settings(), will_recovery_delay_s=0)
            self.core = Core(self.store, settings, self.clock)
            self.do(self.core.start())
            self.do(
                self.core.losses.load(
                    self.core.committer, self.core.history.generation, (), can_replay=False
                )
            )
            self.core.router.checks_acl = checks_acl
            if checks_acl:
                self.core.wills.permits = self._permits_will
            self.ledger.watch(self.core)

    # --------------------------------------------------------------------- making a scenario

    def link(self, name: str, *steps: Step, will: bytes | None = None, **facts: Any) -> Link:
        """Add a connection named ``client/number``. ``will`` is the topic of its will."""
        client_id = name.partition("/")[0].encode()
        identity = self.identities.setdefault(client_id, Identity(client_id))
        message = ConnectWill(will, b"will-" + name.encode(), 1, retain=False) if will else None
        if message is not None and (delay_s := facts.get("will_delay_s")):
            message = message._replace(
                properties=Properties(((Property.WILL_DELAY_INTERVAL, delay_s),))
            )
        link = Link(self, name, identity, steps, will=message, **facts)
        self.links.append(link)
        return link

    def event(self, name: str, when: Callable[[World], bool], do: Callable[[World], None]) -> None:
        """Add an event that happens once, at any moment at which ``when`` is true."""
        self.events.append((name, when, do))

    async def ask(self, question: str, link: Link | None) -> None:
        """Wait until the chooser lets a plugin hook answer, if that hook is slow."""
        if question not in self.slow:
            return
        answer: asyncio.Future[None] = self.loop.create_future()
        self.questions.append((question, link, answer))
        await answer

    async def _permits_will(self, will: Will, session: object) -> bool:
        del session
        self.unanswered.add(will.message.payload)
        await self.ask("may_publish_will", None)
        self.unanswered.remove(will.message.payload)
        return True

    def do(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine to its end, in the usual order. For what is not explored."""
        task = self.loop.create_task(coroutine)
        while not task.done():
            assert self._step(Usual()), "it waits for something that never happens"
        return task.result()

    def spawn(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Start a coroutine; it is explored with the rest."""
        self.loop.create_task(coroutine).add_done_callback(_raise)

    def subscribes(self, client_id: bytes, topic_filter: bytes, qos: int) -> None:
        """A plugin of amqtt subscribes a client, connected or not."""
        self.spawn(self._subscribe_for(client_id, topic_filter, qos))

    async def _subscribe_for(self, client_id: bytes, topic_filter: bytes, qos: int) -> None:
        self.ledger.subscribed_for(client_id, topic_filter, qos)
        with contextlib.suppress(StoreError):
            await subscribe(self.core.registry, client_id, Grant(topic_filter, qos))

    async def expire(self) -> None:
        """Delete expired sessions, as the broker's timer does once a second."""
        with contextlib.suppress(StoreError):
            await self.core._expire()

    async def prune(self) -> None:
        """Delete the whole history, as a retention limit could."""
        with contextlib.suppress(StoreError):
            await self.core.committer.apply(Prune(self.store.memory.head, 0, 1000))
        self.flags.add("pruned")

    def intrude(self, client_id: bytes) -> None:
        """Another node becomes the owner of a record, past the registry."""
        self._intruders += 1
        incarnation = b"intruder" + self._intruders.to_bytes(8, "big")
        acquire = Acquire(client_id, incarnation, b"", self.clock.now_ms())
        self.core.committer.submit(acquire, lambda _: None)

    def died(self, client_id: bytes, topic: bytes) -> None:
        """Store and load a will, as if its client had been connected when the broker crashed."""
        will = Will(client_id, b"died with broker", b"", Entry(0, topic, b"orphan", 1))
        self.store.memory.apply_whole(Batch(ops=[StoreWill(will)]))
        self.core.wills.load((will.header,))

    def recover(self, link: Link) -> None:
        """Publish the recovered wills, and tell the ledger what to expect.

        If the CONNECT of ``link`` is still in progress, its old will may or may not be published.
        """
        told = link.session is not None
        self.ledger.orphans[b"orphan"] = {0} if told else {0, 1} if link.arrived else {1}
        self.core.wills.publish_due()

    def reap(self, link: Link) -> None:
        """Settle all claims of an online session, without the session's knowledge."""
        record = self.store.memory.record_of(link.identity.client_id)
        if record is not None and record.claims:
            numbers = tuple(claim.number for claim in record.claims)
            advance = Advance(record.consumer.id, record.consumer.incarnation, settled=numbers)
            self.core.committer.submit(advance, lambda _: None)

    def outage(self, *names: bytes) -> None:
        """At some moment topic plugins begin to refuse these names, and later they stop."""

        def end(_: World) -> None:
            self.forbidden -= set(names)
            for session in self.core.registry.owners.values():
                session.denials.recheck()

        self.event(
            f"{names} are denied",
            lambda _: any(link.answers for link in self.links),
            lambda _: self.forbidden.update(names),
        )
        self.event(f"{names} are allowed", lambda _: names[0] in self.forbidden, end)

    def stop(self) -> None:
        """Begin to stop the broker. The run then ends without the clients' return."""
        self.stopped = True
        self.spawn(self.core.stop())

    def kick(self, link: Link) -> None:
        """An administrator ends a connection."""
        assert link.connection is not None
        link.connection.finish(CloseReason(CloseKind.KICKED))

    # ----------------------------------------------------------------------------- running

    def options(self) -> list[Option]:
        """Return the events that can happen next, with the default first."""
        loop, store = self.loop, self.store
        out: list[Option] = []
        if loop.ready:
            out.append(Option("loop", "the loop runs a call", loop.run_next))
        if store.may_tell:
            out.append(Option("store", "the store tells", store.tell))
        if store.may_commit:
            out.append(Option("store", "the store commits", store.commit))
        if store.asked:
            out.append(Option("reader", f"the store answers {store.asked[0].name}", store.answer))
        out += [
            Option(
                f"{question} {link}",
                f"plugin answers {question} of {link}",
                lambda i=i: self._answer(i),  # type: ignore[misc]
            )
            for i, (question, link, _) in enumerate(self.questions)
        ]
        for link in self.links:
            if not link.gone:
                out += link.options()
        out += [
            Option(name, name, lambda i=i: self._happen(i))  # type: ignore[misc]
            for i, (name, when, _) in enumerate(self.events)
            if when(self)
        ]
        if not loop.ready and (due_s := loop.next_timer_s) is not None:
            out.append(Option("clock", f"a timer fires at {due_s:.3f} s", loop.fire_timer))
        if self.faults:
            if store.may_commit:
                out.append(Option("store", "the commit fails", self._fail, 1))
            if store.asked:
                out.append(Option("reader", "the read fails", self._refuse, 1))
        return out

    def _answer(self, index: int) -> None:
        answer = self.questions.pop(index)[2]
        if not answer.done():
            answer.set_result(None)

    def _happen(self, index: int) -> None:
        self.events.pop(index)[2](self)

    def _fail(self) -> None:
        self.faults -= 1
        self.store.fail()

    def _refuse(self) -> None:
        self.faults -= 1
        self.store.refuse()

    def _step(self, chooser: Chooser) -> bool:
        """Run one event. Return False if no event is possible."""
        options = self.options()
        usual = [option for option in options if option.rank == 0]
        if not usual:
            return False
        index = 0
        if len(options) > 1:
            index = chooser.choose(options)
            if index:
                self.taken[self.points] = index
            self.points += 1
        option = options[index]
        self.trace.append(f"{self.points - 1}={index} {option.name}" if index else option.name)
        option.do()
        for link in self.links:
            if link.steps:
                link.follow()
        self.steps += 1
        if self.steps > STEPS_MAX:
            self.ledger.broken("it never comes to rest")
        return True

    def _try_wills_again(self) -> bool:
        """What the broker's timer does for a will that could not be read, or is undecided."""
        wills = self.core.wills
        is_undecided = wills._undecided or self.unanswered  # or its client's CONNECT was undone
        if is_undecided and wills._due:
            self.loop.pass_time(max(wills._due[0].due_ms + 1 - self.clock.now_ms(), 0) / 1000)
        due = wills._due and wills._due[0].due_ms <= self.clock.now_ms()
        if self.stopped or not ((wills._is_unreadable or is_undecided) and due):
            return False
        wills.publish_due()
        return True

    def rest(self, chooser: Chooser) -> None:
        """Run events until the broker is idle, and check the promises after each event."""
        ledger = self.ledger
        while self._step(chooser) or self._try_wills_again():
            ledger.look()
            if ledger.violations:
                raise Violation(self.failure_report())
        if not self.stopped:
            ledger.look_when_idle()
        if ledger.violations:
            raise Violation(self.failure_report())

    def run(self) -> None:
        """Run the scenario in the chooser's order. Raises Violation if a promise is broken."""
        log = logging.getLogger("amqtt_durable")
        log.addHandler(self._errors)
        level, propagate = log.level, log.propagate
        log.setLevel(logging.ERROR)
        log.propagate = False
        try:
            with self.loop.running():
                self.points = 0  # the choices of the setup are no part of a schedule
                self.rest(self.chooser)
                if self.stopped:
                    self.ledger.look_at_stop()
                else:
                    self._epilogue()
                if self.ledger.violations:
                    raise Violation(self.failure_report())
        finally:
            log.removeHandler(self._errors)
            log.setLevel(level)
            log.propagate = propagate

    def _epilogue(self) -> None:
        """Let all clients fetch their backlogs and leave, and check that nothing is left over."""
        for client_id in list(self.identities):
            name = client_id.decode()
            last = [link for link in self.links if link.identity.client_id == client_id][-1]
            if not last.clean:
                self.link(f"{name}/last", user=last.user, version=last.version)
        self.rest(Usual())
        self.ledger.look_at_deliveries()
        for link in self.links:
            if link.up:
                link.lose()
            link.gone = True
        self.rest(Usual())
        self.ledger.look_at_end()

    def failure_report(self) -> str:
        """Return the violations, the schedule that replays them, and the trace."""
        schedule = " ".join(f"{point}={index}" for point, index in self.taken.items())
        lines = "\n  ".join(_shortened(self.trace))
        broken = "\n  ".join(dict.fromkeys(self.ledger.violations))
        return f"broken:\n  {broken}\nschedule: {schedule}\n  {lines}"


def _shortened(trace: list[str]) -> list[str]:
    """Collapse consecutive equal lines into one line with a count."""
    out: list[str] = []
    count = 1
    for line, following in zip(trace, [*trace[1:], ""], strict=True):
        if line == following:
            count += 1
            continue
        out.append(line if count == 1 else f"{line} ({count} times)")
        count = 1
    return out


def _raise(task: asyncio.Task[Any]) -> None:
    if not task.cancelled() and task.exception() is not None:
        raise task.exception()  # type: ignore[misc]
