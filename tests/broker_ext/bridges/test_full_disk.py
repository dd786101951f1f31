"""A gateway whose disk is nearly full still sends its backlog, and loses nothing inbound.

``gateway`` runs a broker (``edge``) with one bridge.
"""

import shutil
from types import SimpleNamespace

import pytest

from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel, Suback, Subscribe
from tests.broker_ext.bridges.steps import IN, OUT, bridge, connected, gateway, publish
from tests.support.clock import pass_time
from tests.support.waiting import until


@pytest.fixture
def usage(monkeypatch):
    told = SimpleNamespace(total=24 << 20, free=24 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: told)
    return told


async def test_inbound_messages_wait_while_the_backlog_drains(remote, disk, usage):
    async with gateway(remote, OUT, IN, backend=disk, inflight=1) as edge:
        hub = await remote.accept(subscribes=True)
        await connected(edge)
        await edge.offline_session(b"valve", b"in/#")
        await publish(edge, b"out/a", b"1", b"2", b"3")
        usage.free = 0
        await edge.core._expire()
        for number in (1, 2):
            hub.publish(b"in/valve", b"command %d" % number, packet_id=number)
        for payload in (b"1", b"2", b"3"):
            sent = await hub.next(Publish)
            assert sent.payload == payload
            hub.send(Puback(sent.packet_id))
        assert edge.core.committer.last == 3
        assert "the disk is nearly full" in bridge(edge).trouble

        usage.free = usage.total
        await edge.core._expire()
        hub.publish(b"in/valve", b"must not overtake", packet_id=3)
        hub.send(Pubrel(9))
        assert await hub.next(Pubcomp) == Pubcomp(9), "nothing was acknowledged before it"
        pass_time(edge, 2)
        hub = await remote.accept(present=True)
        for number in (1, 2):
            hub.publish(b"in/valve", b"command %d" % number, packet_id=number, dup=True)
        assert [(await hub.next(Puback)).packet_id for _ in range(2)] == [1, 2]
        assert await (await edge.connect(b"valve")).payloads(2) == [b"command 1", b"command 2"]


@pytest.mark.promise("P5")
@pytest.mark.parametrize("dup", [8, 0])
async def test_retained_messages_deferred_by_a_full_disk_are_each_stored_once(
    remote, disk, usage, dup
):
    async with gateway(remote, IN, backend=disk) as edge:
        await edge.offline_session(b"valve", (b"in/#", 2))
        hub = await remote.accept()
        fetch = await hub.next(Subscribe)
        usage.free = 0
        await edge.core._expire()
        sent = [Publish(5, b"in/a", n, value) for n, value in enumerate([b"1", b"2", b"2"], 1)]
        hub.send(*sent[:2], Suback(fetch.packet_id, b"\2"), sent[2], Pubrel(9))
        await hub.next(Pubcomp)

        usage.free = usage.total
        await edge.core._expire()
        pass_time(edge, 2)
        hub = await remote.accept(present=True)
        hub.send(*(one._replace(flags=one.flags | dup) for one in sent))
        for _ in sent:
            await hub.next(Pubrec)
        assert await edge.history() == [b"1", b"2"]


async def test_a_large_inbound_backlog_does_not_stop_the_drain(remote, disk, usage):
    async with gateway(remote, OUT, IN, backend=disk) as edge:
        hub = await remote.accept(subscribes=True)
        await connected(edge)
        await edge.offline_session(b"valve", b"in/#")
        await publish(edge, b"out/a", b"backlog")
        sent = await hub.next(Publish)
        usage.free = 0
        await edge.core._expire()
        for number in range(1, 13):
            hub.publish(b"in/valve", bytes(100_000), packet_id=number)
        hub.send(Puback(sent.packet_id))
        await until(lambda: bridge(edge).metrics.sent == 1)
        assert (edge.core.committer.last, bridge(edge).metrics.connects) == (1, 1)
