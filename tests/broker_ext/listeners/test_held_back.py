"""A wait for a turn costs a client neither its messages nor its connection."""

import pytest

from broker_ext.connections.reading import FAIR_BYTES_FIRST
from broker_ext.system.sockets import has_peer_closed
from broker_ext.wire import DISCONNECT, Publish, encode
from tests.support.mqtt import running, will
from tests.support.turns import turns_withheld
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

READING = encode(Publish(0, b"a", 0, bytes(500)))
BURST_READINGS = 2 * FAIR_BYTES_FIRST // len(READING)
BURST = READING * BURST_READINGS


async def begin_burst(broker, name, data=BURST, **options):
    """Return a client that has had its first turn, and the broker's side of its connection."""
    client = await broker.connect(name, will=will(b"wills"), **options)
    connection = broker.session(name).peer
    client.send_bytes(data)
    await until(lambda: connection.published)
    return client, connection


@pytest.mark.linux("only Linux enlarges a receive buffer")
async def test_a_script_that_closes_during_its_wait_loses_nothing_to_a_command():
    async with running() as broker:
        await broker.offline_session(b"script", b"commands")
        backend = await broker.connect(b"backend")
        with turns_withheld(broker):
            script, connection = await begin_burst(broker, b"script", READING * 1200 + DISCONNECT)
            await script.close()
            await until(
                lambda: has_peer_closed(connection.socket.get_extra_info("socket").fileno())
            )
            await backend.deliver(b"commands", b"causes a reset")
        await script.gone()
        assert connection.published == 1200
        assert not connection.ended.publish_will


async def test_only_a_limited_number_of_open_sockets_get_a_large_buffer(monkeypatch):
    enlarged = set()
    monkeypatch.setattr("broker_ext.connections.reading.ENLARGED_MAX", 2)
    monkeypatch.setattr(
        "broker_ext.connections.reading.enlarge_receive_buffer",
        lambda sock, _: enlarged.add("{}:{}".format(*sock.getpeername())),
    )
    async with running() as broker:
        with turns_withheld(broker):
            await begin_burst(broker, b"slow-read", READING * 10)
            clients = [(await begin_burst(broker, name))[0] for name in (b"1", b"2", b"3")]
        assert enlarged == {one._name for one in clients[:2]}
        await clients[0].disconnect()
        with turns_withheld(broker):
            later, _ = await begin_burst(broker, b"later")
        assert later._name in enlarged
