"""Backpressure: while the store is busy, all publishers share one limit on buffered bytes."""

import pytest

from broker_ext.connections.channel import Pause
from broker_ext.connections.reading import LONG_READ_BYTES, SHORT_READ_BYTES
from broker_ext.connections.spool import FREE_BYTES
from broker_ext.wire import Pingresp, Puback
from storage.commit.fair_queue import FairQueue
from tests.support.clock import pass_time
from tests.support.mqtt import running

BUDGET = 400_000


async def fleet(broker, count, **options):
    await broker.offline_session(b"archive", b"up")
    clients = [await broker.connect(b"%d" % n, clean=True, **options) for n in range(count)]
    return clients, [broker.session(b"%d" % n).peer for n in range(count)]


def buffered_bytes(peer):
    return peer.decoder.pending_bytes + (peer.inbound.inbox.bytes if peer.inbound.inbox else 0)


def is_waiting(peer):
    if peer.upload is not None:
        return not peer.upload.missing_bytes
    return peer.channel.paused or (peer.inbound.inbox and not peer.decoder.pending_bytes)


@pytest.mark.thorough
@pytest.mark.promise("P12")
@pytest.mark.parametrize(("size", "count"), [(200_000, 1), (12_000, 10), (2000, 50)])
async def test_a_burst_fits_into_memory_and_into_each_commit(size, count, monkeypatch, tmp_path):
    async with running(commit_bytes_max=BUDGET, data=str(tmp_path)) as broker:
        clients, peers = await fleet(broker, 50)
        commits, submit = [], broker.store.submit

        def measure(batch, done):
            commits.append(sum(len(entry.payload) for entry in batch.entries))
            submit(batch, done)

        monkeypatch.setattr(broker.store, "submit", measure)
        gate = broker.store.hang_submit()
        for client in clients:
            for _ in range(count):
                client.publish(b"up", bytes(size))
        await broker.turns(lambda: all(is_waiting(p) or p.published == count for p in peers))
        own_bytes = len(peers) * (FREE_BYTES + SHORT_READ_BYTES)
        assert sum(map(buffered_bytes, peers)) < 4 * BUDGET + own_bytes
        gate.release()
        for client in clients:
            for packet_id in range(1, count + 1):
                assert (await client.next(Puback)).packet_id == packet_id
        assert sum(commits) == len(clients) * size * count
        assert max(commits) < BUDGET + size + LONG_READ_BYTES


@pytest.mark.parametrize(
    ("qos", "seconds", "answers"),
    [(1, 4, [Puback]), (1, 18, [Pingresp, Pingresp, Pingresp, Puback]), (0, 18, [])],
)
async def test_a_paused_publisher_gets_pingresp_only_in_a_long_wait_for_its_ack(
    qos, seconds, answers
):
    async with running(commit_bytes_max=BUDGET) as broker:
        clients, peers = await fleet(broker, 2, keep_alive=10)
        gate = broker.store.hang_submit()
        for client, peer in zip(clients, peers, strict=True):
            client.publish(b"up", bytes(BUDGET), qos, retain=True)
            await broker.turns(lambda peer=peer: peer.channel.paused)
        assert [peer.channel.paused for peer in peers] == [(Pause.STORE,), (Pause.INBOX,)]
        for _ in range(seconds):
            pass_time(broker, 1)
        gate.release()
        for client in clients:
            for kind in answers:
                await client.next(kind)
            assert await client.subscribe(b"other") == b"\x01"


def test_the_fair_queue_prefers_small_requests_without_starving_large_ones():
    queue = FairQueue()
    for _ in range(10):
        queue.add("large", 100)
    queue.pop()
    served = []
    for _ in range(5):
        queue.add("small", 30)
        served.append(queue.pop()[0])
    assert served == ["small", "small", "small", "large", "small"]
