"""When memory is short, large incoming packets continue in temporary files."""

import errno
import random
import sys
import threading
from contextlib import asynccontextmanager

import pytest

from broker_ext.config.rate_limit import PublishRate, RateLimitSettings
from broker_ext.connections.burst import WAIT_S
from broker_ext.connections.connection_set import Traffic
from broker_ext.connections.spool_file import SpoolFile
from broker_ext.connections.timeouts import DRAIN_S
from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel, encode
from storage.disk.space import DiskSpace
from tests.support.mqtt import running, will
from tests.support.waiting import REPLY_TIMEOUT_S

pytestmark = pytest.mark.thorough

BUDGET = 100_000
PICTURE = random.Random(1).randbytes(700_000)  # noqa: S311 - test data
PACKET = encode(Publish(2, b"up", 1, PICTURE, None))


@pytest.fixture
def spooling(tmp_path):
    """Make a broker whose upload memory is smaller than ``PICTURE``.

    At the end, check that the spool has released all memory and files.
    """

    @asynccontextmanager
    async def run(**options):
        async with running(commit_bytes_max=BUDGET, data=str(tmp_path), **options) as broker:
            spool = broker.core.connection_set.spool
            await broker.offline_session(b"archive", b"up")
            yield broker, spool
        assert (spool.files, spool.free_bytes) == (0, 2 * BUDGET)
        assert not any(spool.used_bytes.values())

    return run


async def almost_upload(broker, name, data=PACKET, **options):
    """Connect a client, and wait until the broker has read all but the last byte of a packet."""
    client = await broker.connect(name, **options)
    peer = broker.session(name).peer
    client.send_bytes(data[:-1])
    await broker.turns(lambda: peer.upload and peer.upload.missing_bytes == 1)
    await broker.turns(lambda: not peer.channel.paused)
    return client


async def complete(client):
    client.send_bytes(PACKET[-1:])
    await client.next(Puback)


@pytest.mark.promise("P12")
async def test_slow_uploads_proceed_side_by_side_and_delay_no_other_client(spooling):
    async with spooling() as (broker, spool):
        traffic = broker.core.connection_set.traffic = Traffic()
        cameras = [await almost_upload(broker, b"%d" % n) for n in range(5)]
        assert spool.files == 5
        await (await broker.connect()).deliver(b"up", PICTURE[1:], b"small", PICTURE[2:])
        for camera in cameras:
            await complete(camera)
        assert await broker.history() == [PICTURE[1:], b"small", PICTURE[2:], *[PICTURE] * 5]
        assert traffic.publishes_received == 8


async def test_an_interrupted_upload_ends_with_its_keep_alive(spooling):
    async with spooling() as (broker, spool):
        monitor = await broker.subscriber(b"monitor", b"will")
        await almost_upload(broker, b"camera", keep_alive=10, will=will(b"will"))
        for seconds in 1, 16:
            broker.clock.advance(ms=seconds * 1000)
            broker.core.connection_set.check_deadlines(broker.clock.monotonic())
        assert await monitor.payloads(1) == [b"gone"]
        assert spool.files == 0


async def test_a_spooled_upload_that_waits_for_memory_outlives_the_drain_timeout(spooling):
    async with spooling() as (broker, spool):
        camera = await broker.connect(b"camera")
        peer = broker.session(b"camera").peer
        async with spool.load_slot(len(PACKET)):
            camera.publish(b"up", PICTURE, 0)
            await camera.close()
            await broker.turns(lambda: peer.has_hung_up)
            broker.clock.advance(ms=int(2000 * DRAIN_S))
            broker.core.connection_set.check_deadlines(broker.clock.monotonic())
        await camera.gone()
        assert await broker.history() == [PICTURE]


@pytest.mark.promise("P5")
async def test_a_ping_passes_a_spooled_retransmission_but_its_pubrel_does_not(spooling):
    async with spooling() as (broker, spool):
        camera = await broker.connect()
        camera.publish(b"up", PICTURE, 2, packet_id=7)
        await camera.next(Pubrec)
        async with spool.load_slot(len(PACKET)):
            camera.publish(b"up", PICTURE, 2, packet_id=7, dup=True)
            camera.send(Pubrel(7))
            await camera.quiet()
        await camera.next(Pubrec)
        await camera.next(Pubcomp)
        assert await broker.history() == [PICTURE]


@pytest.mark.parametrize("limit", ["number", "size", "full disk"])
async def test_an_upload_waits_at_a_spool_limit_and_is_reported_as_a_problem(
    spooling, monkeypatch, limit
):
    files = 0 if limit == "full disk" else 1
    if limit == "number":
        monkeypatch.setattr("broker_ext.connections.spool.FILES_MAX", files)
    async with spooling() as (broker, spool):
        if limit != "number":
            disk = type("Disk", (DiskSpace,), {"usable_bytes": files * 4 * len(PACKET)})
            monkeypatch.setattr("broker_ext.connections.spool.DiskSpace", disk)
        cameras = [await almost_upload(broker, b"%d" % n) for n in range(files + 1)]
        late = await broker.connect(b"late")
        late.send_bytes(PACKET)
        problems, now_ms = broker.core.events.problems, broker.clock.now_ms()
        await broker.turns(lambda: problems.of("late", now_ms, is_online=True))
        assert list(problems.current(now_ms, ())) == [("upload_waits", 1, "late")]
        assert spool.files == files
        await complete(cameras[0])
        await late.next(Puback)
        assert await broker.history() == [PICTURE] * 2


@pytest.mark.parametrize("good_writes", [0, 2])
async def test_uploads_continue_in_memory_after_a_failed_write(spooling, monkeypatch, good_writes):
    append, calls = SpoolFile.append, []

    def failing(file, pieces):
        calls.append(file)
        if calls.count(file) > good_writes:
            raise OSError(errno.ENOSPC, "the disk is full")
        append(file, pieces)

    monkeypatch.setattr(SpoolFile, "append", failing)
    async with spooling() as (broker, _):
        cameras = [await broker.connect() for _ in range(3)]
        for camera in cameras:
            camera.send_bytes(PACKET)
        for camera in cameras:
            await camera.next(Puback)
        assert await broker.history() == [PICTURE] * 3
        assert len(calls) == 3 * (good_writes + 1)


async def test_a_hanging_write_pauses_only_its_upload(spooling, monkeypatch):
    append, has_begun, may_continue = SpoolFile.append, threading.Event(), threading.Event()

    def hanging(file, pieces):
        has_begun.set()
        may_continue.wait(REPLY_TIMEOUT_S)
        append(file, pieces)

    monkeypatch.setattr(SpoolFile, "append", hanging)
    async with spooling() as (broker, _):
        camera = await broker.connect(b"camera")
        camera.send_bytes(PACKET)
        await broker.turns(has_begun.is_set)
        other = await broker.connect()
        await other.deliver(b"up", b"small")
        filters = [b"%d/" % n + b"x" * 200 for n in range(200)]  # these continue in the reserve
        assert await other.subscribe(*filters) == b"\1" * 200
        assert broker.session(b"camera").peer.upload.missing_bytes > 0
        may_continue.set()
        await camera.next(Puback)


async def test_a_throttled_upload_does_not_delay_other_uploads(spooling):
    limit = RateLimitSettings(PublishRate(bytes_per_second=1000))
    async with spooling(rate_limit=limit) as (broker, _):
        camera = await broker.connect(b"camera")
        await camera.deliver(b"up", PICTURE)
        camera.send_bytes(PACKET)
        await broker.turns(lambda: broker.session(b"camera").peer.throttle.is_waiting)
        await (await broker.connect()).deliver(b"up", PICTURE[1:])
        assert await broker.history() == [PICTURE, PICTURE[1:]]


async def test_a_malformed_spooled_packet_ends_the_connection(spooling):
    async with spooling() as (broker, _):
        camera = await almost_upload(broker, b"camera", PACKET.replace(b"up", b"u#", 1))
        camera.send_bytes(PACKET[-1:])
        await camera.closed()
        assert broker.core.metrics.malformed == 1


def test_a_file_has_no_plaintext_and_damage_is_noticed(tmp_path):
    file = SpoolFile(tmp_path)
    file.append([b"secret", b"payload"])
    assert file.read() == [b"secret", b"payload"]
    file._file.seek(0)
    content = file._file.read()
    assert b"secret" not in content
    file._file.seek(0)
    file._file.write(bytes([content[0] ^ 1]))
    with pytest.raises(OSError, match="damaged"):
        file.read()
    file.close()
    assert not list(tmp_path.iterdir())


def test_a_cipher_that_cannot_be_imported_fails_like_a_write(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography.hazmat.primitives.ciphers.aead", None)
    file = SpoolFile(tmp_path)
    with pytest.raises(OSError, match="cannot import cryptography"):
        file.append([b"payload"])
    assert file.read() == []
    file.close()


async def burst_at_full_queue(broker, name, qos, *, clean=True):
    """Return a busy subscriber whose queue cannot take all the uploads that have just finished."""
    backend = await broker.subscriber(b"backend", name, clean=clean)
    broker.session(b"backend").peer.pause_writing()
    packet = encode(Publish(qos << 1, b"live", qos, PICTURE, None))
    cameras = [await almost_upload(broker, b"%d" % n, packet) for n in range(8)]
    for camera in cameras:
        camera.send_bytes(packet[-1:])
    pace, metrics = broker.core.connection_set.burst_pace, broker.core.metrics
    await broker.turns(lambda: pace._full_since_s or metrics.published == len(cameras))
    return backend


@pytest.mark.parametrize("name", [b"live", b"$share/g/live"])
@pytest.mark.parametrize(("qos", "clean"), [(0, False), (0, True), (1, True)])
async def test_uploads_that_finish_together_do_not_overflow_a_queue(spooling, name, qos, clean):
    async with spooling(max_queued_bytes=len(PICTURE), max_inflight=1) as (broker, _):
        backend = await burst_at_full_queue(broker, name, qos, clean=clean)
        broker.session(b"backend").peer.resume_writing()
        for _ in range(8):
            assert await backend.payloads(1) == [PICTURE]


async def test_a_stuck_subscriber_delays_uploads_only_once(spooling):
    async with spooling(max_queued_bytes=len(PICTURE)) as (broker, _):
        await burst_at_full_queue(broker, b"live", 1)
        other = await broker.connect()
        await other.deliver(b"live", b"small")
        broker.clock.advance(ms=int(1000 * WAIT_S) + 1)
        await other.deliver(b"live", PICTURE, PICTURE)
        await broker.turns(lambda: broker.core.metrics.published == 11)
