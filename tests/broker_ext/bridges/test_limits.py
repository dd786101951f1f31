"""A bridge respects the remote broker's limits, and handles its timeouts and rejections.

``gateway`` runs a broker (``edge``) with one bridge.
"""

import asyncio
from itertools import pairwise

import pytest

from broker_ext.wire import Disconnect, Pingreq, Pingresp, Property, Puback, Publish, Pubrec, Reason
from storage.api.outbox import Failure, Reissue
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    bridge,
    bridged,
    connected,
    dead_letters,
    gateway,
    publish,
)
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.turns import turns_withheld
from tests.support.waiting import until


async def test_no_message_is_written_before_the_rate_limit_allows_it(remote):
    loop = asyncio.get_running_loop()
    async with gateway(remote, max_messages_per_second=200) as edge:
        end = await remote.accept()
        await connected(edge)
        begun_s = loop.time()
        for number in range(60):
            edge.core.router.publish(b"out/a", b"%d" % number, number % 2)
        for number in range(60):
            assert await end.payloads(1) == [b"%d" % number]
            assert loop.time() - begun_s >= number / 200 - 0.021  # load only makes it later


async def test_an_unacknowledged_message_is_resent_after_ack_timeout(remote):
    async with gateway(remote, ack_timeout=5) as edge:
        end = await remote.accept()
        await publish(edge, b"out/a", b"dropped", b"taken")
        dropped, taken = await end.publishes(2, ack=False)
        end.send(Puback(taken.packet_id))
        await until(lambda: bridge(edge).metrics.sent)
        pass_time(edge, 5)
        assert not bridge(edge).link.connection.ended
        pass_time(edge, 1)
        end = await remote.accept(present=True)
        again = await end.next(Publish)
        assert (again.packet_id, again.payload, again.dup) == (dropped.packet_id, b"dropped", True)
        assert "set max_messages_per_second" in bridge(edge).trouble, "a CONNACK proves nothing"
        end.send(Puback(again.packet_id))
        await until(lambda: bridge(edge).metrics.sent == 2)
        pass_time(edge, 4)
        assert (bridge(edge).trouble, bridge(edge).metrics.ack_timeouts) == ("", 1)


async def test_each_acknowledgement_restarts_ack_timeout(remote):
    async with gateway(remote, ack_timeout=5) as edge:
        end = await remote.accept()
        await publish(edge, b"out/a", b"1", b"2", b"3")
        for count, message in enumerate(await end.publishes(3, ack=False), 1):
            pass_time(edge, 4)
            end.send(Puback(message.packet_id))
            await until(lambda count=count: bridge(edge).metrics.sent == count)
        assert bridge(edge).metrics.ack_timeouts == 0


async def test_an_acknowledgement_may_wait_behind_a_download_but_not_behind_a_pingresp(remote):
    async with gateway(remote, ack_timeout=5) as edge:
        end = await remote.accept()
        await publish(edge, b"out/a", b"x")
        await end.next(Publish)
        connection = bridge(edge).link.connection
        end.send_bytes(b"\x30\x0f\0\2in\0")
        for _ in range(10):
            end.send_bytes(b"x")
            await until(lambda: connection.silence_s < 0)
            pass_time(edge, 1)
        await end.next(Pingreq)
        assert not connection.ended
        end.send(Pingresp())
        await until(lambda: connection.silence_s < 0)
        pass_time(edge, 1)
        assert "not acknowledged within ack_timeout" in connection.ended


async def test_a_long_upload_gets_twice_the_time_on_the_next_connection(remote):
    async with gateway(remote, ack_timeout=5) as edge:
        await publish(edge, b"out/a", bytes(100_000))
        for present, answer_timeout_s in [(False, 5), (True, 10)]:
            await (await remote.accept(present=present)).next(Publish)
            connection = bridge(edge).link.connection
            pass_time(edge, answer_timeout_s)
            assert not connection.ended
            pass_time(edge, 1)
            assert connection.ended


async def test_ack_timeout_also_applies_to_subscribe(remote):
    async with gateway(remote, IN, ack_timeout=5) as edge:
        await remote.accept()
        await until(lambda: bridge(edge).link)
        pass_time(edge, 6)
        await remote.accept(present=True, subscribes=True)
        assert bridge(edge).trouble == "SUBSCRIBE was not answered within ack_timeout"


async def test_a_silent_remote_broker_is_pinged_and_then_disconnected(remote):
    async with gateway(remote, ack_timeout=2) as edge:
        end = await remote.accept((Property.SERVER_KEEP_ALIVE, 4))
        await connected(edge)
        pass_time(edge, 4)
        await end.next(Pingreq)
        pass_time(edge, 3)
        await remote.dialled()
        assert bridge(edge).trouble == "no answer in time"


async def test_no_answer_is_overdue_while_the_bridge_waits_for_its_turn(remote):
    async with gateway(remote, IN, ack_timeout=2) as edge:
        end = await remote.accept((Property.SERVER_KEEP_ALIVE, 4))
        connection = (await until(lambda: bridge(edge).link)).connection
        with turns_withheld(edge):
            end.send(Publish(0, b"a", 0, bytes(30_000)))
            await until(lambda: connection.is_downloading)
            pass_time(edge, 20)
            assert not connection.ended
        await until(lambda: not connection.turn.is_held_back)
        pass_time(edge, 4)
        assert connection.ended


async def test_the_limits_of_the_connack_are_obeyed(remote):
    limits = (
        (Property.RECEIVE_MAXIMUM, 2),
        (Property.MAXIMUM_QOS, 1),
        (Property.RETAIN_AVAILABLE, 0),
    )
    async with gateway(remote) as edge:
        end = await remote.accept(*limits)
        await publish(edge, b"out/a", b"1", b"2", b"3", qos=2, retain=True)
        first, _ = await end.publishes(2, ack=False)
        assert (first.qos, first.retain) == (1, False)
        assert bridge(edge).link.session.subscriber.window.sent == 2
        end.send(Puback(first.packet_id))
        assert await end.payloads(1) == [b"3"]


async def test_a_message_that_is_too_large_with_its_prefix_is_a_dead_letter(remote):
    async with gateway(remote, OUT | {"remote_prefix": "site/"}) as edge:
        end = await remote.accept((Property.MAXIMUM_PACKET_SIZE, 30))
        await publish(edge, b"out/a", b"x" * 14, b"x" * 13)
        assert await end.payloads(1) == [b"x" * 13]
        assert [one.failure for one in await dead_letters(edge)] == [Failure.TOO_LARGE]


@pytest.mark.parametrize(("qos", "answer"), [(1, Puback), (2, Pubrec)])
async def test_a_rejected_message_is_a_dead_letter_that_can_be_reissued(remote, qos, answer):
    async with gateway(remote) as edge:
        end = await remote.accept()
        await publish(edge, b"out/a", b"x", qos=qos)
        end.send(answer((await end.next(Publish)).packet_id, Reason.NOT_AUTHORIZED))
        (letter,) = await until(lambda: dead_letters(edge))
        await edge.core.committer.apply(Reissue(letter.id, edge.clock.now_ms(), b"operator"))
        await edge.core.reissued.look()
        assert await end.payloads(1) == [b"x"]


async def test_a_message_that_ends_each_connection_is_given_up_if_configured(remote):
    async with gateway(remote, max_delivery_attempts=2) as edge:
        await publish(edge, b"out/a", b"poison", b"next")
        for present in (False, True):
            end = await remote.accept(present=present)
            await end.next(Publish)
            end.send(Disconnect(Reason.PACKET_TOO_LARGE))
        assert await (await remote.accept(present=True)).payloads(1) == [b"next"]
        assert [one.failure for one in await dead_letters(edge)] == [Failure.UNDELIVERABLE]


async def test_the_pause_between_rounds_doubles_with_jitter(remote, monkeypatch):
    pauses_s = []

    async def pause(_, seconds):
        pauses_s.append(seconds)
        await asyncio.sleep(0 if len(pauses_s) < 8 else 60)

    monkeypatch.setattr("broker_ext.bridges.bridge.Bridge._pause", pause)
    remote.close()
    async with gateway(remote, reconnect_delay=1, max_reconnect_delay=16):
        await until(lambda: len(pauses_s) == 8)
    for pause_s, limit_s in zip(pauses_s, [1, 2, 4, 8, 16, 16, 16, 16], strict=True):
        assert limit_s / 2 <= pause_s <= limit_s
    assert all(one != other for one, other in pairwise(pauses_s))


@pytest.mark.parametrize(("settings", "asked"), [({}, 1000), ({"receive_maximum": 20}, 20)])
async def test_a_bridge_asks_for_a_receive_maximum_of_at_most_1000(remote, settings, asked):
    async with running(bridges=bridged(remote.port), **settings):
        assert (await remote.dialled()).hello.properties.get(Property.RECEIVE_MAXIMUM) == asked
