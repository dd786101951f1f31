"""A bridge's state has QoS 1, and stays within the remote broker's Receive Maximum."""

import pytest

from broker_ext.bridges import state_topic
from broker_ext.wire import Property, Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.broker_ext.bridges.steps import bridge, gateway, publish
from tests.support.clock import pass_time
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

ONE_AT_A_TIME = Property.RECEIVE_MAXIMUM, 1


async def expect_state(end, state=b"1"):
    packet = await end.next(Publish)
    assert (packet.topic, packet.payload, packet.qos, packet.retain) == (b"online", state, 1, True)
    return packet


async def is_silent(edge, end):
    """Whether the bridge has written nothing before the answer to an inbound message."""
    await edge.core.committer.drain()
    end.send(Publish(1 << 1, b"unmatched", 9, b""))
    return await end.any() == Puback(9)


@pytest.mark.main_path
@pytest.mark.parametrize("reason", [0, 0x87])
async def test_messages_wait_for_the_puback_of_the_state(remote, reason):
    async with gateway(remote, state_topic="online") as edge:
        await publish(edge, b"out/a", b"x")
        end = await remote.accept(ONE_AT_A_TIME)
        state = await expect_state(end)
        assert await is_silent(edge, end)
        end.send(Puback(state.packet_id, reason))
        assert await end.payloads(1) == [b"x"]
        await until(lambda: bridge(edge).metrics.sent == 1)
        await edge.restart(bridges=())
        await expect_state(end, b"0")


async def test_a_hub_that_ignores_the_state_gets_the_messages(remote):
    async with gateway(remote, state_topic="online") as edge:
        await publish(edge, b"out/a", b"x")
        end = await remote.accept()
        await expect_state(end)
        pass_time(edge, int(state_topic.WAIT_S) + 1)
        assert await end.payloads(1) == [b"x"]


async def test_the_state_waits_while_qos2_messages_of_the_last_connection_fill_the_quota(remote):
    async with gateway(remote, state_topic="online") as edge:
        end = await remote.accept(ONE_AT_A_TIME)
        end.send(Puback((await expect_state(end)).packet_id))
        await publish(edge, b"out/a", b"first", b"second", qos=2)
        await end.next(Publish)
        end.abort()
        end = await remote.accept(ONE_AT_A_TIME, present=True)
        first = await end.next(Publish)
        assert first.payload == b"first"
        end.send(Pubrec(first.packet_id))
        await end.next(Pubrel)
        end.send(Pubcomp(first.packet_id))
        state = await expect_state(end)
        assert await is_silent(edge, end)
        end.send(Puback(state.packet_id))
        assert await end.payloads(1) == [b"second"]


async def test_a_stop_without_send_quota_leaves_the_state_to_the_will(remote):
    async with gateway(remote, state_topic="online") as edge:
        end = await remote.accept(ONE_AT_A_TIME)
        end.send(Puback((await expect_state(end)).packet_id))
        await publish(edge, b"out/a", b"x")
        await end.next(Publish)
    assert end.hello.will.payload == b"0"
    await end.closed()
    assert not end._packets, "neither the state nor a DISCONNECT"
