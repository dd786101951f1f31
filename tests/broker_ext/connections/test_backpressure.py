"""Many publishers at once share one budget of bytes, and hold up nobody else."""

import pytest

from broker_ext.connections.channel import Pause
from broker_ext.connections.reading import LONG_READ_BYTES, SHORT_READ_BYTES
from broker_ext.connections.uploads import DISCONNECT_S, FREE_BYTES, STALLED_S
from broker_ext.wire import Pingresp, Puback, Publish, encode
from storage.commit.fair_queue import FairQueue
from tests.broker_ext.mqtt import running

BUDGET = 400_000


async def fleet(broker, count, **options):
    await broker.sleeper(b"archive", b"up")
    clients = [await broker.connect(b"%d" % n, clean=True, **options) for n in range(count)]
    return clients, [broker.session(b"%d" % n).peer for n in range(count)]


def upload(size):
    return encode(Publish(2, b"up", 1, bytes(size), None))


def buffered_bytes(peer):
    return peer.decoder.pending_bytes + (peer.inbound.inbox.bytes if peer.inbound.inbox else 0)


def pass_time(broker, seconds):
    broker.clock.advance(ms=int(seconds * 1000))
    broker.core.connection_set.check_deadlines(broker.clock.monotonic())


@pytest.mark.promise("P12")
@pytest.mark.parametrize(("size", "count"), [(200_000, 1), (12_000, 10), (2000, 50)])
async def test_a_burst_fits_into_memory_and_into_each_commit(size, count, monkeypatch):
    async with running(commit_bytes_max=BUDGET) as broker:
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
        await broker.turns(
            lambda: all(peer.channel.paused or peer.published == count for peer in peers)
        )
        own_bytes = len(peers) * (FREE_BYTES + SHORT_READ_BYTES)
        assert sum(map(buffered_bytes, peers)) < 4 * BUDGET + own_bytes
        gate.release()
        for client in clients:
            for packet_id in range(1, count + 1):
                assert (await client.next(Puback)).packet_id == packet_id
        assert sum(commits) == len(clients) * size * count
        assert max(commits) < BUDGET + size + LONG_READ_BYTES


async def stall(broker, clients, peers, data):
    """Send the beginning of a packet from each client in turn."""
    for client, peer in zip(clients, peers, strict=True):
        client.send_bytes(data)
        await broker.turns(lambda p=peer: p.channel.paused or buffered_bytes(p) == len(data))


async def test_stalled_uploads_give_way_and_can_still_be_completed():
    async with running(commit_bytes_max=BUDGET) as broker:
        (camera, sensor, *stalled), peers = await fleet(broker, 6)
        data = upload(900_000)
        await stall(broker, stalled, peers[2:], data[:250_000])
        camera.send_bytes(data)
        await broker.turns(lambda: Pause.UPLOAD in peers[0].channel.paused)
        await sensor.deliver(b"up", b"small", bytes(FREE_BYTES // 2), *[bytes(2 * FREE_BYTES)] * 50)
        await (await broker.connect(b"newcomer")).quiet()
        pass_time(broker, STALLED_S + 1)
        await camera.next(Puback)
        for client in stalled:
            client.send_bytes(data[250_000:])
        for client in stalled:
            await client.next(Puback)
        assert not broker.core.connection_set.uploads.is_full


async def test_a_slow_but_steady_upload_gives_way_and_can_still_be_completed():
    async with running(commit_bytes_max=BUDGET) as broker:
        (camera, slow), peers = await fleet(broker, 2)
        data, sent = upload(4 * BUDGET), 2 * BUDGET + 2 * FREE_BYTES
        await stall(broker, [slow], peers[1:], data[:sent])
        camera.send_bytes(upload(BUDGET))
        await broker.turns(lambda: Pause.UPLOAD in peers[0].channel.paused)
        for _ in range(2):
            slow.send_bytes(data[sent : sent + 2000])
            sent += 2000
            await broker.turns(lambda size=sent: buffered_bytes(peers[1]) == size)
            pass_time(broker, 0.6 * STALLED_S)
        assert Pause.UPLOAD not in peers[0].channel.paused
        await camera.next(Puback)
        slow.send_bytes(data[sent:])
        await slow.next(Puback)


async def test_a_stalled_upload_is_disconnected_only_if_its_memory_is_needed():
    async with running(commit_bytes_max=BUDGET) as broker:
        (camera, stalled), peers = await fleet(broker, 2)
        data = upload(5 * BUDGET)
        await stall(broker, [stalled], peers[1:], data[:-1])
        pass_time(broker, DISCONNECT_S + 1)
        assert peers[1].ended is None
        camera.send_bytes(data)
        await broker.turns(lambda: peers[0].channel.paused)
        pass_time(broker, 1)
        await stalled.closed()
        await camera.next(Puback)


async def test_a_new_upload_does_not_wait_for_the_turn_of_every_dead_upload():
    async with running(commit_bytes_max=BUDGET) as broker:
        (camera, *dead), peers = await fleet(broker, 12)
        data = upload(900_000)
        await stall(broker, dead, peers[1:], data[:250_000])
        camera.send_bytes(data)
        await broker.turns(lambda: Pause.UPLOAD in peers[0].channel.paused)
        pass_time(broker, STALLED_S + 1)
        assert Pause.UPLOAD not in peers[0].channel.paused
        await camera.next(Puback)
        for client in dead:  # the network has returned
            client.send_bytes(data[250_000:])
        for client in dead:
            await client.next(Puback)


async def test_a_publisher_that_is_not_read_keeps_its_connection_and_gets_pingresp():
    async with running(commit_bytes_max=BUDGET) as broker:
        clients, peers = await fleet(broker, 8, keep_alive=10)
        gate = broker.store.hang_submit()
        for client in clients:
            client.publish(b"up", bytes(BUDGET))
        await broker.turns(lambda: all(peer.channel.paused for peer in peers))
        reasons = {reason for peer in peers for reason in peer.channel.paused}
        assert reasons == {Pause.STORE, Pause.INBOX, Pause.UPLOAD}
        for _ in range(12):
            pass_time(broker, 3)
            await broker.turns(lambda: all(peer.channel.paused for peer in peers))
        gate.release()
        for client in clients:
            await client.next(Pingresp)
            while type(packet := await client.any()) is Pingresp:
                pass
            assert type(packet) is Puback


@pytest.mark.parametrize(
    ("has_pinged", "size", "answer"),
    [(False, BUDGET, Puback), (True, BUDGET, Pingresp), (False, 2 << 20, Pingresp)],
)
async def test_a_waiting_qos0_upload_is_listed_and_gets_pingresp_if_its_client_is_there(
    has_pinged, size, answer
):
    async with running(commit_bytes_max=BUDGET) as broker:
        (slow, camera), (_, peer) = await fleet(broker, 2, keep_alive=10)
        if has_pinged:
            await camera.quiet()
        data = upload(6 * BUDGET)
        slow.send_bytes(data[:-1])  # too much for the pool, so this upload keeps its turn
        decoder = broker.session(b"0").peer.decoder
        await broker.turns(lambda: decoder.missing_bytes == 1)
        camera.send_bytes(encode(Publish(0, b"up", 0, bytes(size), None)) + upload(1))
        await broker.turns(lambda: Pause.UPLOAD in peer.channel.paused)
        problems = broker.core.events.problems
        for seconds, expected in ((1, []), (6, [("upload_waits", 1, "1")])):
            pass_time(broker, seconds)
            assert list(problems.current(broker.clock.now_ms(), ())) == expected
        (problem,) = problems.of("1", broker.clock.now_ms(), is_online=True)
        assert "commit_bytes_max" in problem.text
        slow.send_bytes(data[-1:])
        assert type(await camera.any()) is answer


def test_small_requests_pass_large_ones_but_not_for_ever():
    queue = FairQueue()
    for _ in range(10):
        queue.add("large", 100)
    queue.pop()
    served = []
    for _ in range(5):
        queue.add("small", 30)
        served.append(queue.pop()[0])
    assert served == ["small", "small", "small", "large", "small"]
