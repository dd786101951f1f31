"""Commits, retransmissions and the check of each resume, against a scripted remote broker.

``gateway`` runs a broker (``edge``) with one bridge.
"""

import pytest

from broker_ext.wire import (
    Connack,
    Property,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
)
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    SESSION,
    bridge,
    bridged,
    connected,
    events,
    gateway,
    losses,
    publish,
)
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.retention import run_retention
from tests.support.waiting import until


@pytest.mark.promise("P1", "P11")
async def test_on_a_full_disk_an_inbound_message_is_neither_acknowledged_nor_refused(remote):
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", b"in/#")
        end = await remote.accept(subscribes=True)
        await connected(edge)
        edge.store.fill()
        edge.core.router.publish(b"in/local", b"first", 1)
        await until(lambda: edge.core.committer.full)
        end.publish(b"in/a", b"x")
        await until(lambda: bridge(edge).metrics.received)
        assert bridge(edge).link.connection.channel.uncommitted
        edge.store.heal()
        assert await end.next(Puback) == Puback(1)
        assert await edge.history() == [b"first", b"x"]


@pytest.mark.promise("P5", "P6")
async def test_qos_2_resumes_where_it_was_in_both_directions(remote, disk):
    both = {"pattern": "#", "direction": "both", "qos": 2}
    async with gateway(remote, both, backend=disk) as edge:
        await edge.offline_session(b"device", b"in")
        end = await remote.accept(subscribes=True)
        await publish(edge, b"out", b"1", b"2", qos=2)
        first, second = await end.next(Publish), await end.next(Publish)
        end.send(Pubrec(first.packet_id))
        await end.next(Pubrel)
        end.publish(b"in", b"x", 2, packet_id=9)
        await end.next(Pubrec)
        await edge.restart()
        end = await remote.accept(present=True)
        assert (await end.next(Pubrel)).packet_id == first.packet_id
        end.send(Suback((await end.next(Subscribe)).packet_id, b"\2"))
        assert await end.next(Publish) == second._replace(flags=second.flags | 8)
        end.publish(b"in", b"x", 2, packet_id=9, dup=True)
        end.send(Pubrel(9))
        assert [await end.next(Pubrec), await end.next(Pubcomp)] == [Pubrec(9), Pubcomp(9)]
        assert (await edge.history()).count(b"x") == 1


@pytest.mark.promise("P5")
async def test_a_pubrec_that_is_repeated_on_resume_cancels_the_retransmission(remote):
    async with gateway(remote, {"pattern": "#", "direction": "both", "qos": 2}) as edge:
        end = await remote.accept(subscribes=True)
        await publish(edge, b"out", b"1", b"2", qos=2)
        first, _ = await end.next(Publish), await end.next(Publish)
        await edge.restart()
        end = await remote.accept(present=True)
        subscribe = await end.next(Subscribe)
        await until(lambda: bridge(edge).link.session.subscriber.window.sent == 2)
        end.send(Pubrec(first.packet_id))
        await end.next(Pubrel)
        end.send(Suback(subscribe.packet_id, b"\2"))
        assert (await end.next(Publish)).payload == b"2"


@pytest.mark.parametrize(("present", "dup"), [(False, True), (True, False)])
async def test_a_packet_id_of_a_lost_remote_session_hides_no_new_message(remote, present, dup):
    """Session Present can be 1 here if the CONNACK with Session Present 0 was lost."""
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", b"in")
        end = await remote.accept(subscribes=True)
        end.publish(b"in", b"old", 2, packet_id=1)
        await end.next(Pubrec)
        end.abort()
        (await remote.dialled()).abort()
        end = await remote.accept(present=present, subscribes=True)
        end.publish(b"in", b"new", 2, packet_id=1, dup=dup)
        await end.next(Pubrec)
        assert await edge.history() == [b"old", b"new"]


async def test_a_lost_session_is_noticed_after_a_restart_and_gets_the_retained_messages(remote):
    async with gateway(remote) as edge:
        end = await remote.accept()
        await connected(edge)
        await publish(edge, b"out/a", b"state", retain=True)
        await end.publishes(1)
        await until(lambda: bridge(edge).metrics.sent)
        await edge.restart()
        again = await (await remote.accept()).next(Publish)
        assert (again.payload, again.retain) == (b"state", True)
        assert await losses(edge) == [(SESSION, 410, "remote-session-lost")]


@pytest.mark.parametrize("change", [{"clean_start": True}, {"client_id": "another"}])
async def test_a_new_session_that_the_options_ask_for_is_no_loss(remote, change):
    async with gateway(remote) as edge:
        await remote.accept()
        await connected(edge)
        await edge.restart(bridges=bridged(remote.port, **change))
        await remote.accept()
        await connected(edge)
        assert await losses(edge) == []


async def test_an_unchecked_resume_is_recorded_once(remote):
    report = Property.USER_PROPERTY, (b"resume", b"409 generation-changed")
    async with gateway(remote, OUT | {"qos": 1}) as edge:
        for times in (1, 2):
            end = await remote.accept(report, present=True)
            await connected(edge, times)
            end.abort()
        assert await losses(edge) == [(SESSION, 409, "remote-generation-changed")]
        assert len(events(edge, "bridge_session_lost")) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("queue_qos0", [True, False])
async def test_at_max_messages_an_offline_bridge_skips_and_other_sessions_lose_nothing(
    remote, disk, queue_qos0
):
    offline = {"bridges": bridged(free_port()), "queue_qos0": queue_qos0}
    async with running(disk, max_messages=100, **offline) as edge:
        await edge.offline_session(b"device", b"own")
        await publish(edge, b"own", b"the oldest of all")
        for number in range(120):
            await publish(edge, b"out/a", b"%d" % number)
        await run_retention(edge.core)
        skipped = sum(one.messages for one in edge.core.losses.recent)
        assert 20 < skipped < 60
        await edge.restart(bridges=bridged(remote.port))
        end = await remote.accept()
        assert await end.payloads(120 - skipped) == [b"%d" % n for n in range(skipped, 120)]
        assert set(await losses(edge)) == {(SESSION, 410, "max_messages")}
        assert await (await edge.connect(b"device")).payloads(1) == [b"the oldest of all"]


@pytest.mark.promise("P5", "P6")
async def test_at_max_messages_a_stalled_bridge_skips_no_more_than_necessary(remote, disk):
    bridges = bridged(remote.port, inflight=3)
    async with running(disk, max_messages=2000, bridges=bridges) as edge:
        end = await remote.accept()
        await connected(edge)
        await publish(edge, b"out/a", *(b"%d" % number for number in range(2400)), qos=2)
        received, *in_flight = await end.publishes(3, ack=False)
        end.send(Pubrec(received.packet_id))
        await end.next(Pubrel)
        await run_retention(edge.core)
        skipped = sum(one.messages for one in edge.core.losses.recent)
        assert 390 < skipped < 800
        end = await remote.accept(present=True)
        assert await end.next(Pubrel) == Pubrel(received.packet_id)
        for sent in in_flight:
            assert await end.next(Publish) == sent._replace(flags=sent.flags | 8)
        for sent in in_flight:
            end.send(Pubrec(sent.packet_id))
            await end.next(Pubrel)
        end.send(Pubcomp(received.packet_id))
        assert await end.payloads(5) == [b"%d" % (3 + skipped + n) for n in range(5)]
        assert set(await losses(edge)) == {(SESSION, 410, "max_messages")}


async def test_a_refused_subscription_is_reported_and_outbound_messages_still_cross(remote):
    async with gateway(remote, {"pattern": "a", "direction": "both"}) as edge:
        end = await remote.accept()
        end.send(Suback((await end.next(Subscribe)).packet_id, b"\x87"))
        await publish(edge, b"a", b"x")
        assert await end.payloads(1) == [b"x"]
        assert bridge(edge).trouble == "the subscription 'a' is refused: not authorized"
        end.abort()
        await remote.accept(present=True, subscribes=True)
        await connected(edge, 2)
        await until(lambda: bridge(edge).link.session.subscriber.window.sent == 0)
        pass_time(edge, 4)
        assert bridge(edge).trouble == ""


async def test_a_message_that_matches_no_pattern_is_acknowledged_and_counted(remote):
    async with gateway(remote) as edge:
        await edge.offline_session(b"device", b"#")
        end = await remote.dialled()
        end.send(Connack(False), Publish(2, b"elsewhere", 4, b"x"))
        assert await end.next(Puback) == Puback(4)
        assert bridge(edge).metrics.unmatched == 1
        assert await edge.history() == []


@pytest.mark.promise("P17")
async def test_a_replaced_hub_is_a_recorded_loss_even_if_its_first_connack_is_lost(broker):
    async with running() as new_hub, gateway(broker, OUT, client_id="site") as edge:
        await connected(edge)
        await publish(edge, b"out/a", b"value", retain=True)
        await until(lambda: bridge(edge).metrics.sent)
        await (await new_hub.connect(b"site")).cut()
        await edge.restart(bridges=bridged(new_hub.port, OUT, client_id="site"))
        await until(lambda: new_hub.core.retained.get(b"out/a"))
        assert await losses(edge) == [(SESSION, 410, "remote-session-lost")]
