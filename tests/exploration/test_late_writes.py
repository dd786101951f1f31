"""A late write of a connection that was taken over must not change the new owner's session.

Each test pauses the old connection before a write, takes its client id over, lets the write
continue, and compares the stored rows. The new owner is either a newer connection or another node.
Another node bypasses this broker's registry, so only the store's incarnation check protects it.

``World(Usual())`` is a broker with a simulated store and network. A ``Link`` named "dev/1" is
connection 1 of the client "dev". ``world.intrude`` plays the other node, and ``world.ledger``
checks the promises of DESIGN.md.
"""

from typing import TYPE_CHECKING, Final, NamedTuple

import pytest

from broker_ext.wire import Puback, Pubcomp, Pubrec, Subscribe, SubscribeFilter, Unsubscribe, encode
from storage.api import Entry, Snapshot, Will
from tests.exploration.choices import Usual
from tests.exploration.clients import Link, disconnect, publish, settled, subscribe, wait_step
from tests.exploration.world import World

if TYPE_CHECKING:
    from collections.abc import Callable

    from broker_ext.history.record import Record
    from broker_ext.sessions.session import Session


class Rows(NamedTuple):
    """The stored data, except for the old connection's own will."""

    record: Snapshot | None
    wills: dict[bytes, Will]
    history: list[Entry]


def rows(world: World, old: Link) -> Rows:
    memory = world.store.memory
    assert old.session is not None
    mine = old.session.incarnation
    wills = {i: will for i, will in memory._tables.wills.items() if i != mine}
    will = old.will.payload if old.will is not None else b""
    history = [entry for entry in memory.entries if entry.payload != will]
    return Rows(memory.record_of(b"dev"), wills, history)


def session_of(link: Link) -> Session:
    assert link.session is not None
    return link.session


def record(link: Link) -> Record:
    found = session_of(link).record
    assert found is not None
    return found


def send_packets(link: Link, *packets: bytes) -> None:
    assert link.connection is not None
    link.connection.data_received(b"".join(packets))


def acknowledge(world: World, old: Link) -> None:
    """PUBACK, PUBREC and PUBCOMP for all that was delivered."""
    del world
    for packet in old.received:
        if packet.qos == 1:
            send_packets(old, encode(Puback(packet.packet_id)))
        else:
            send_packets(old, encode(Pubrec(packet.packet_id)), encode(Pubcomp(packet.packet_id)))


def change_subscriptions(world: World, old: Link) -> None:
    del world
    send_packets(old, encode(Subscribe(90, (SubscribeFilter(b"late", 2),))))
    send_packets(old, encode(Unsubscribe(91, (b"t",))))


def change_at_the_plugin(world: World, old: Link) -> None:
    """Let the topic plugin answer, so that the waiting SUBSCRIBE continues."""
    assert world.questions
    while world.questions:
        world._answer(0)
    del old


def checkpoint(world: World, old: Link) -> None:
    record(old).saved_at -= 1  # as if it had passed over a message since
    world.core._checkpoint()
    record(old).checkpoint()


def leave(world: World, old: Link) -> None:
    """End the old connection, which triggers its final save, its Detach and its will."""
    del world
    if not old.gone:
        old.lose()


def save(world: World, old: Link) -> None:
    """Make the old session's record submit a change: the packet id of an inbound QoS 2 message."""
    del world
    late = record(old)
    late.receive_inbound(99)
    late.collect()


def offer(world: World, old: Link) -> None:
    """Route a message, and offer it to the old session even if that session has ended."""
    world.core.router.publish(b"t", b"late", 1)
    if session_of(old).has_ended:
        session_of(old).subscriber.offer(Entry(world.core.committer.last, b"t", b"late", 1), 1)


LATE: Final[dict[str, Callable[[World, Link], None]]] = {
    "save": save,
    "SUBSCRIBE": change_subscriptions,
    "SUBSCRIBE at a topic plugin": change_at_the_plugin,
    "acknowledgement": acknowledge,
    "will": leave,
    "checkpoint": checkpoint,
    "dispatch": offer,
}


def set_up_old_connection(kind: str) -> tuple[World, Link]:
    """Create a world and a connection with subscriptions, unacknowledged deliveries and a will.

    If ``kind`` requires it, the connection also has a SUBSCRIBE that waits for a topic plugin.
    """
    plugin = kind == "SUBSCRIBE at a topic plugin"
    world = World(Usual(), checks_acl=plugin)
    old = world.link("dev/1", subscribe((b"t", 1), (b"u", 2)), settled(), will=b"w")
    world.link(
        "pub/1",
        wait_step("subscribed", lambda _: old.answers == 1),
        publish(b"t", 1),
        publish(b"u", 2),
        settled(),
        disconnect(),
    )
    with world.loop.running():
        run_until_idle(world, until=lambda: len(old.received) == 2)
        old.out.clear()  # its acknowledgements are late
        if plugin:
            world.slow = frozenset({"may_subscribe"})
            change_subscriptions(world, old)
        run_until_idle(world)
    assert old.accepted
    return world, old


def run_until_idle(world: World, until: Callable[[], bool] = lambda: False) -> None:
    """Run until ``until`` is true, or only plugin answers for the old connection are left."""
    while not until():
        options = [o for o in world.options() if not o.rank and not _is_held(o.actor)]
        if not options:
            return
        options[0].do()
        for link in world.links:
            link.follow()
        world.ledger.look()


def _is_held(actor: str) -> bool:
    return actor.startswith("may_") and actor.endswith("dev/1")


@pytest.mark.parametrize("kind", LATE)
def test_a_late_write_of_a_connection_that_was_taken_over_changes_nothing(kind: str) -> None:
    world, old = set_up_old_connection(kind)
    with world.loop.running():
        new = world.link("dev/2", will=b"w", claims_max=8)
        run_until_idle(world, until=lambda: new.accepted)
        new.reading = False  # the new connection's acknowledgements do not reach the broker
        run_until_idle(world)
        before = rows(world, old)
        assert before.record is not None
        assert before.record.consumer.incarnation == session_of(new).incarnation
        LATE[kind](world, old)
        run_until_idle(world)
        after = rows(world, old)
        if kind == "dispatch":
            assert after.history[-1].payload == b"late"
            assert session_of(old).has_ended
            assert after.record is not None
            claimed = sorted(d.offset for c in after.record.claims for d in c.deliveries)
            assert claimed == [1, 2, 3], "the new session claims it, once"
        else:
            assert after == before
        assert world.core.metrics.fenced == 0, "nothing late came as far as the store"
        assert world.core.registry.owners[b"dev"] is new.session
        assert new.up
    assert not world.ledger.violations


@pytest.mark.parametrize("kind", LATE)
@pytest.mark.promise("P3")
def test_the_store_refuses_a_late_write_after_another_node_took_over(kind: str) -> None:
    world, old = set_up_old_connection(kind)
    world.outsiders = True
    with world.loop.running():
        world.intrude(b"dev")
        run_until_idle(world)
        before = rows(world, old)
        assert before.record is not None
        assert before.record.consumer.incarnation.startswith(b"intruder")
        LATE[kind](world, old)
        run_until_idle(world)
        after = rows(world, old)
        assert after.record == before.record
        assert after.wills == before.wills
        assert world.core.metrics.fenced > 0
        assert session_of(old).has_ended, "it is closed, so that its client comes back"
    assert not world.ledger.violations
