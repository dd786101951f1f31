"""A CONNECT that was delayed in a hung shard must not take over a newer connection's session.

CONNECTs are ordered by ``reached_s``, the time at which their bytes reached the host.
"""

import asyncio
import socket

import pytest

from broker_ext.shards.clients import connect_order
from broker_ext.shards.clients.connect_order import ConnectOrder, reached_s
from broker_ext.wire import Reason
from storage.system.clock import SystemClock
from tests.broker_ext.shards.short_timers import _quick_timers, shards  # noqa: F401
from tests.support.waiting import until

# ruff: noqa: F811 - fixtures

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P7")]


async def connect_as_of(shard, at_s, name, **options):
    known = set(shard.core.connection_set.connections)
    client = await shard.dial()
    (connection,) = await until(lambda: shard.core.connection_set.connections - known)
    connection.reached_s = at_s
    return client, await client.connect(name, version=5, **options)


async def test_a_clean_start_from_before_the_last_connect_deletes_nothing(shards):
    name = shards.name_on(0)
    device, _ = await connect_as_of(shards[0], 1005.0, name)
    await device.subscribe(b"t")
    await device.disconnect()
    _, refusal = await connect_as_of(shards[0], 1000.0, name, clean=True)
    assert refusal.reason == Reason.SERVER_UNAVAILABLE
    _, connack = await connect_as_of(shards[0], 1006.0, name)
    assert connack.session_present


async def test_the_arrival_time_is_when_the_bytes_arrived_and_not_when_they_were_accepted():
    with socket.create_server(("127.0.0.1", 0)) as server:
        before_s = SystemClock().monotonic()
        with socket.create_connection(server.getsockname()) as client:
            client.send(b"connect")
            sent_s = SystemClock().monotonic()
            await asyncio.sleep(0.2)
        with server.accept()[0] as accepted:
            assert reached_s(accepted) < sent_s + 0.05
            assert max(reached_s(accepted) for _ in range(5)) > before_s - 0.05


def test_a_connect_is_refused_only_after_a_newer_one_of_the_same_client_and_user():
    order = ConnectOrder()
    assert order.admits(b"a", b"user", 10.0)
    assert order.admits(b"a", b"user", 9.95)
    assert not order.admits(b"a", b"user", 9.87)
    assert order.admits(b"a", b"other", 5.0)
    assert order.admits(b"b", b"user", 5.0)


def test_a_connect_older_than_an_evicted_entry_is_refused(monkeypatch):
    monkeypatch.setattr(connect_order, "REMEMBERED_MAX", 2)
    order = ConnectOrder()
    for number in range(3):
        assert order.admits(b"%d" % number, b"", 10.0 + number)
    assert not order.admits(b"0", b"", 9.0)
    assert order.admits(b"new", b"", 100.0)
    assert not order.admits(b"2", b"", 11.0)
    assert order.admits(b"other", b"", 99.0)
