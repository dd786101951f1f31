"""The build, broken on purpose: one fence at a time is taken out, from outside.

Each ``Mutation`` patches the source of one method or rewrites one operation on its way into the
store; the product has no switch for it. ``python -m tests.exploration.mutations`` writes the table.
"""

from __future__ import annotations
import __future__

import contextlib
import inspect
import sys
import textwrap
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

from broker_ext.connections.connection import Connection
from broker_ext.delivery.ledger import Ledger
from broker_ext.delivery.window import Window
from broker_ext.history.cursor import Cursor
from broker_ext.history.record import Record
from broker_ext.history.retained import RetainedBacklog
from broker_ext.routing.retained import RetainedStore
from broker_ext.routing.router import Router
from broker_ext.sessions.authorizer import Authorizer
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.denials import Denials
from broker_ext.sessions.groups import Group, Groups
from broker_ext.sessions.sender import Sender
from broker_ext.sessions.session import Session
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.sessions.subscriptions import Subscriptions
from broker_ext.sessions.wills import Wills
from storage.api import Acquire, Advance, Detach, Discard, DropWill, Subscribe, Unsubscribe
from storage.commit.committer import Committer
from storage.log.follower import LogFollower
from storage.log.replica import ReplicatedStore
from tests.exploration.cluster import Cluster
from tests.exploration.explore import Explored, explore, replay
from tests.exploration.scenarios import SCENARIOS
from tests.exploration.store import OwnerOp, WatchedMemory

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pytest

    from storage.api import Op

__all__ = ["MUTATIONS", "SCHEDULES_MAX", "TABLE", "Mutation", "Patch", "caught", "source"]

SCHEDULES_FIRST: Final = 100
"""A short search comes first. It samples the single delays, which a long one tries in order."""
SCHEDULES_MAX: Final = 3000
"""A mutation that this many schedules do not catch is not caught."""
TABLE: Final = Path(__file__).with_name("MUTATIONS.md")
INTRODUCTION: Final = """\
Faults that the exploration has to catch. Many show in only a few orders of packets, commits and
timers, or only in the operations of the store. Others are in `tests/simulation/mutations.py`.
"""

Patch = Callable[["pytest.MonkeyPatch"], None]


@dataclass(frozen=True, slots=True)
class Mutation:
    """One fault.

    name: what is taken out.
    scenario: where its absence shows.
    schedule: one that has caught it, if the search takes long. When it no longer does, the search
        runs all the same.
    """

    name: str
    scenario: str
    patch: Patch
    schedule: str = ""


def source(owner: type | ModuleType, method: str, old: str, new: str) -> Patch:
    """Replace ``old`` in the source of a method, or of a function of a module."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        text = textwrap.dedent(inspect.getsource(getattr(owner, method)))
        assert text.count(old) == 1, f"{owner.__name__}.{method} does not read as it did"
        text = text.replace(old, new).replace("super()", f"super({owner.__name__}, self)")
        module = owner if isinstance(owner, ModuleType) else sys.modules[owner.__module__]
        names = dict(vars(module))
        flags = __future__.annotations.compiler_flag
        exec(compile(text, f"<broken {method}>", "exec", flags), names)  # noqa: S102 - our own
        monkeypatch.setattr(owner, method, names[method])

    return patch


def together(*patches: Patch) -> Patch:
    """Take out two fences, of which each is enough in these scenarios."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        for one in patches:
            one(monkeypatch)

    return patch


def rewritten(rewrite: Callable[[WatchedMemory, Op], Op]) -> Patch:
    """Rewrite operations on their way into the store."""

    def patch(monkeypatch: pytest.MonkeyPatch) -> None:
        make = WatchedMemory.__init__

        def __init__(self: WatchedMemory, watch: Any) -> None:  # noqa: N807 - it is one
            make(self, watch)
            self.rewrite = rewrite

        monkeypatch.setattr(WatchedMemory, "__init__", __init__)

    return patch


def unfenced(kind: type) -> Patch:
    """The store does not compare the incarnation of one kind of operation."""

    def rewrite(memory: WatchedMemory, op: Op) -> Op:
        if isinstance(op, OwnerOp) and isinstance(op, kind):
            record = memory.record(op.consumer_id)
            if record is not None:
                return replace(op, incarnation=record.consumer.incarnation)
        return op

    return rewritten(rewrite)


def _any_claim(memory: WatchedMemory, op: Op) -> Op:
    """To the store, a claim that is gone looks like one that was never made."""
    record = memory.record(op.consumer_id) if isinstance(op, Advance) else None
    if record is not None and isinstance(op, Advance):
        gone = {c.number for c in op.claims} - {c.number for c in record.claims}
        if gone and min(gone) < record.consumer.next_claim:
            consumer = replace(record.consumer, next_claim=min(gone))
            memory._save(replace(record, consumer=consumer))
    return op


def _any_will(memory: WatchedMemory, op: Op) -> Op:
    wills = memory._tables.wills
    if isinstance(op, DropWill) and op.incarnation in wills:
        client_id = wills[op.incarnation].client_id
        for incarnation in [i for i, will in wills.items() if will.client_id == client_id]:
            if incarnation != op.incarnation:
                del wills[incarnation]
    return op


def _not_clean(memory: WatchedMemory, op: Op) -> Op:
    del memory
    return replace(op, clean=False) if isinstance(op, Acquire) and op.clean else op


def _no_lock(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("subscribe", "unsubscribe"):
        source(Subscriptions, name, "async with self._changing:", "if True:")(monkeypatch)


def _no_line(monkeypatch: pytest.MonkeyPatch) -> None:
    @contextlib.asynccontextmanager
    async def turn(self: Registry, client_id: bytes, user: bytes = b"") -> Any:
        del self, client_id, user
        yield

    monkeypatch.setattr(Registry, "turn", turn)


def _acknowledge_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    def acknowledge(self: Connection, data: bytes, *, stored: bool) -> None:
        del stored
        self.write(data)

    monkeypatch.setattr(Connection, "acknowledge", acknowledge)


def _not_first_in_first_out(monkeypatch: pytest.MonkeyPatch) -> None:
    source(
        Committer,
        "_failed",
        "self._loop.call_later(self._retry_ms / 1000, self._retry, batch)",
        "self._loop.call_later(self._retry_ms / 1000, self._retry, batch); "
        "self._committing = None; self._flush()",
    )(monkeypatch)


def _table() -> Iterator[Mutation]:
    """In the order of the promises."""
    fenced = "fenced_by_another_node"
    yield Mutation("store: `Advance` is not fenced", fenced, unfenced(Advance))
    yield Mutation("store: `Subscribe` is not fenced", fenced, unfenced(Subscribe))
    yield Mutation("store: `Unsubscribe` is not fenced", fenced, unfenced(Unsubscribe))
    yield Mutation("store: `Detach` is not fenced", "fenced_before_it_leaves", unfenced(Detach))
    yield Mutation(
        "store: `Discard` is not fenced",
        "history_is_lost_under_a_fenced_session",
        unfenced(Discard),
    )
    yield Mutation("store: a claim need not be held", "claims_are_reaped", rewritten(_any_claim))
    yield Mutation(
        "store: `DropWill` by client id, not by incarnation",
        "wills_that_wait_for_a_plugin",
        rewritten(_any_will),
    )
    yield Mutation(
        "store: a clean start deletes nothing",
        "save_in_flight_at_a_clean_start",
        rewritten(_not_clean),
    )
    yield Mutation("registry: no line of CONNECTs", "connects_in_line", _no_line)
    yield Mutation(
        "registry: the older session is not ended",
        "takeover_while_messages_flow",
        source(Registry, "_take", "older.peer.finish(TAKEN_OVER)", "pass"),
    )
    yield Mutation(
        "registry: a CONNECT does not look whether its client left",
        "client_leaves_between_two_steps_of_connect",
        lambda m: m.setattr(sys.modules[Registry.__module__], "_is_gone", lambda _: False),
    )
    yield Mutation(
        "registry: a clean start does not wait for its deletion",
        "save_in_flight_at_a_clean_start",
        source(
            Registry,
            "_open",
            "await self._acquire(request, clean=True, create=False)",
            "asyncio.ensure_future(self._acquire(request, clean=True, create=False))",
        ),
    )
    yield Mutation(
        "registry: CONNACK does not wait for the will",
        "clean_sessions_with_wills",
        source(Registry, "_settle_wills", "await self.wills.stored(incarnation)", "pass"),
    )
    yield Mutation(
        "registry: a session that nobody was told of stays",
        "client_leaves_during_its_first_connect",
        source(Registry, "_undo", "opened.is_fresh", "False"),
    )
    yield Mutation(
        "session: its end does not seal it",
        "takeover_while_messages_flow",
        source(Session, "end", "client.state = ENDED", "pass"),
    )
    yield Mutation(
        "session: SUBSCRIBE does not look whether it is sealed",
        "late_subscribe",
        source(Subscriptions, "_save", "if self._client.state is ENDED:", "if False:"),
    )
    yield Mutation(
        "session: UNSUBSCRIBE does not look whether it is sealed",
        "contexts_subscribe_beside_the_client",
        source(Subscriptions, "_save", "if self._client.state is ENDED:", "if False:"),
    )
    yield Mutation(
        "session: when it is sealed, it is still offered messages and saves them",
        "takeover_while_messages_flow",
        together(
            source(
                Subscriptions,
                "end",
                "self._subscriber.detach(topic_filter)",
                "pass",
            ),
            source(Record, "close", "self.consumer_id = 0", "pass"),
        ),
    )
    yield Mutation(
        "session: dispatch is not held while subscriptions change",
        "messages_while_subscriptions_change",
        source(Cursor, "pause", "self.live = False", "pass"),
    )
    yield Mutation(
        "session: subscription changes do not wait for each other",
        "contexts_subscribe_beside_the_client",
        _no_lock,
    )
    yield Mutation(
        "session: SUBACK does not wait for the commit",
        "subscribes_that_miss_each_other",
        source(
            Subscriptions,
            "_save",
            "await self._client.committer.apply(",
            "(lambda op: self._client.committer.submit(op, lambda _: None))(",
        ),
    )
    yield Mutation(
        "session: an UNSUBSCRIBE that was not saved is reported done",
        "unsubscribe_whose_save_fails",
        source(
            Subscriptions,
            "_unsubscribe",
            "return [REFUSED] * len(filters)",
            "return codes",
        ),
    )
    yield Mutation(
        "session: a SUBSCRIBE that was not saved stays counted",
        "subscribes_that_miss_each_other",
        source(Subscriptions, "_put_in_force", "self._uncount(own)", "pass"),
    )
    yield Mutation(
        "session: PUBLISH does not wait for the commit of its claim",
        "takeover_while_messages_flow",
        source(Ledger, "claim", "inflight.is_due = False", "pass"),
    )
    yield Mutation(
        "session: PUBREL does not wait for the commit of 'received'",
        "qos2_both_ways_across_connections",
        source(
            Sender,
            "pubrec",
            "elif due is",
            "elif self.pubrel(packet_id) or due is",
        ),
    )
    yield Mutation(
        "wills: the will of a clean end is published",
        "wills_of_two_connections",
        source(Wills, "ended", "if end.publish_will:", "if True:"),
    )
    yield Mutation(
        "wills: who has come back does not cancel the will that a crash left",
        "wills_after_a_crash",
        source(
            Registry,
            "_settle_wills",
            "await self.wills.returned(packet.client_id, clean=packet.clean_start)",
            "[]",
        ),
    )
    yield Mutation(
        "wills: one that waits for its delay is published at once",
        "wills_with_a_delay",
        source(Wills, "ended", "if end.publish_will and delay_s:", "if False:"),
    )
    yield Mutation(
        "wills: one that waits is forgotten by a clean start",
        "wills_with_a_delay",
        source(Wills, "returned", "waiting.orphan or not (clean or", "True or (clean or"),
    )
    yield Mutation(
        "session: what has expired is sent",
        "messages_that_expire",
        source(Sender, "_why_not", "if not is_repeated and", "if False and"),
    )
    yield Mutation(
        "session: QoS 0 that was read while it caught up is read again",
        "queued_qos_0_overtakes_and_the_connection_ends",
        source(Subscriber, "take", "self.cursor.qos0_after = entry.offset", "pass"),
    )
    yield Mutation(
        "session: what it was given with QoS 0 is not noted at its end",
        "qos_0_for_an_offline_client",
        source(Session, "_save", "subscriber.cursor.qos0_through", "None"),
    )
    yield Mutation(
        "router: who catches up is handed QoS 0 that is logged, too",
        "qos_0_for_an_offline_client",
        source(Router, "_publish_qos0", "not (logged and session.catches_up)", "True"),
    )
    yield from _of_retained_messages()
    yield Mutation(
        "connection: acknowledgements do not wait for the commit",
        "qos2_both_ways_across_connections",
        _acknowledge_at_once,
    )
    yield Mutation(
        "committer: what is tried again may be passed",
        "takeover_after_a_failed_save",
        _not_first_in_first_out,
    )
    yield from _of_groups()
    yield from _of_order_and_denials()


def _of_order_and_denials() -> Iterator[Mutation]:
    yield Mutation(
        "order: QoS 0 passes the send queue",
        "order_across_qos",
        source(Sender, "send_at_once", "window.ready", "False"),
    )
    yield Mutation(
        "order: QoS 0 passes what a lagging cursor has still to read",
        "order_across_qos",
        source(Subscriber, "deliver", "not self.cursor.live", "False"),
    )
    yield Mutation(
        "router: a returning session is not told that its filter had messages",
        "order_across_qos",
        source(Router, "publish", "of_filter.last_logged = entry.offset", "pass"),
    )
    outages = "outages_of_the_access_server"
    yield Mutation(
        "denial: it is taken for that of one topic",
        outages,
        source(Authorizer, "_decide", "if denied:", "if False:"),
    )
    yield Mutation(
        "denial: the paused position lies behind unsent claims",
        outages,
        source(Denials, "_pause", "subscriber.give_back()", "pass"),
    )
    yield Mutation(
        "denial: the cursor does not go back afterwards",
        outages,
        source(Denials, "_save", "subscriber.cursor.go_back(back)", "pass"),
    )
    yield Mutation(
        "denial: the other subscriptions go back with the cursor",
        outages,
        source(Denials, "allow", "[*resumed, *ahead]", "resumed"),
    )


def _of_retained_messages() -> Iterator[Mutation]:
    scenario = "retained_messages_of_a_new_subscription"
    yield Mutation(
        "retained: what replaced one since the SUBSCRIBE comes as retained, too",
        scenario,
        source(RetainedStore, "match", "message.offset <= (", "0 <= ("),
    )
    yield Mutation(
        "retained: it is not noted which were claimed",
        scenario,
        source(RetainedBacklog, "collect", "for name in changed", "for name in ()"),
    )
    yield Mutation(
        "retained: newer entries do not wait for them",
        "a_retained_message_in_the_middle_of_a_backlog",
        source(Cursor, "_offer", "if self.retained:", "if False:"),
    )
    yield Mutation(
        "retained: they do not wait until older entries are sent",
        "a_retained_message_behind_a_backlog",
        source(RetainedBacklog, "claim", "window.has_unsent or ", ""),
    )
    yield Mutation(
        "retained: those that were never sent are not marked",
        scenario,
        source(Window, "mark_unsent", "inflight.state |= UNSENT", "pass"),
    )


def _of_groups() -> Iterator[Mutation]:
    yield Mutation(
        "group: PUBLISH does not wait for the commit of its claim",
        "a_group_whose_members_come_and_go",
        source(
            Group,
            "assign",
            "self.record.claim(inflight)",
            "self.record.claim(inflight); inflight.is_due = True; member.sender.send()",
        ),
    )
    yield Mutation(
        "group: PUBREL does not wait for the commit of 'received'",
        "a_group_whose_members_come_and_go",
        source(Group, "receive", "return self.record.receive(inflight)", "return False"),
    )
    yield Mutation(
        "group: QoS 2 that was sent is handed to another member",
        "a_group_whose_members_come_and_go",
        source(Group, "return_delivery", "inflight.begun and inflight.qos == QOS", "False"),
    )
    yield Mutation(
        "group: a packet id that goes back stays in its row",
        "the_last_one_here_unsubscribes",
        source(Group, "return_delivery", "self.record.claim(inflight)", "pass"),
    )
    yield Mutation(
        "group: it is live while nobody is there",
        "a_group_whose_members_come_and_go",
        source(Group, "leave", "self.cursor.go_back(self.cursor.at)", "pass"),
    )
    yield Mutation(
        "group: its record goes while a durable member joins",
        "members_that_unsubscribe",
        source(Group, "discard_if_settled", " or self.making.locked()", ""),
        "33=3 38=3 39=3 46=3 70=3 71=3 78=3 84=1",
    )
    yield Mutation(
        "group: its record stays when its last member has left",
        "members_that_unsubscribe",
        source(Groups, "_unused", "group.end_if_unused()", "pass"),
    )
    yield Mutation(
        "group: SUBACK does not wait for its record",
        "two_who_make_one_group",
        source(
            Subscriptions, "_subscribe", "await self._client.parts.groups.prepare(joined)", "pass"
        ),
    )
    yield Mutation(
        "group: what is with a session that ended stays with it",
        "two_who_make_one_group",
        source(Groups, "ended", "inflight.group.give_up(inflight)", "pass"),
    )
    yield Mutation(
        "log: an append does not state the record before it",
        "an_owner_that_nobody_hears_any_more",
        source(Cluster, "add", "len(self.records) != before", "False"),
    )
    yield Mutation(
        "log: nobody looks when an answer is lost",
        "an_owner_that_dies",
        source(
            ReplicatedStore,
            "_append",
            "while not self._log.append(at.sequence, record):",
            "self._log.append(at.sequence, record)\n    while False:",
        ),
    )
    yield Mutation(
        "log: a record may follow any other one",
        "the_log_loses_a_record",
        source(LogFollower, "_take", "head.before != self.at.digest", "False"),
    )
    yield Mutation(
        "log: a node takes over without a look at the last record",
        "the_log_loses_a_record",
        source(ReplicatedStore, "_take_over", "await self.follower.compare()", "pass"),
    )


MUTATIONS: Final = tuple(_table())


def caught(mutation: Mutation, monkeypatch: pytest.MonkeyPatch, seed: int = 1) -> tuple[str, int]:
    """The promise that was seen broken first ("" = none), and the schedules that it took."""
    mutation.patch(monkeypatch)
    scenario = SCENARIOS[mutation.scenario]
    found = replay(scenario, mutation.schedule) if mutation.schedule else Explored()
    for schedules in (SCHEDULES_FIRST, SCHEDULES_MAX):
        if not found.violation:
            found = explore(scenario, schedules, seed)
    lines = found.violation.splitlines()
    return (lines[2].strip() if lines else "", found.schedules)


def row(mutation: Mutation) -> str:
    """The beginning of its line in the table."""
    return f"| {mutation.name} | `{mutation.scenario}` |"


def _write() -> None:
    import pytest  # noqa: PLC0415 - only when the table is written

    lines = ["| taken out | scenario that caught it | what it saw first |", "|---|---|---|"]
    for mutation in MUTATIONS:
        with pytest.MonkeyPatch.context() as monkeypatch:
            promise, schedules = caught(mutation, monkeypatch)
        print(f"{schedules:5} {mutation.name}: {promise}")  # noqa: T201 - a command
        lines.append(f"{row(mutation)} {promise.replace('|', '/')} |")
    TABLE.write_text("\n".join([INTRODUCTION, *lines]) + "\n")


if __name__ == "__main__":
    _write()
