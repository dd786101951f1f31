"""On a disk that stays too slow, QoS 0 is delivered live, and less of it is stored.

Leaving such messages out of the store is called shedding.
"""

from contextlib import asynccontextmanager

import pytest

from storage.commit.duration import CommitDuration
from storage.commit.shedding import LAG_S, RECOVERY_S, Shedding
from tests.support.clock import ManualClock
from tests.support.mqtt import running

FRAMES = [b"%02d" % n * 50_000 for n in range(15)]


@asynccontextmanager
async def during_a_commit(seconds):
    """A broker with an offline session, whose current commit has been running for ``seconds``."""
    async with running(commit_bytes_max=1_000_000) as broker:
        await broker.offline_session(b"forgotten", b"#")
        viewer = await broker.subscriber(b"viewer", b"live/#", clean=True)
        camera = await broker.connect(b"camera", clean=True)
        await broker.settled()
        gate = broker.store.hang_submit()
        camera.publish(b"unwatched", FRAMES[0], 0)
        await broker.turns(lambda: broker.core.committer._committing)
        broker.clock.advance(ms=int(seconds * 1000))
        yield broker, viewer, camera, gate


@pytest.mark.promise("P18")
async def test_video_stays_live_and_readings_are_still_stored(caplog):
    async with during_a_commit(LAG_S + 1) as (broker, viewer, camera, gate):
        for payload in (*FRAMES[1:], b"reading"):
            camera.publish(b"live/camera", payload, 0)
            assert await viewer.payloads(1) == [payload]
        gate.release()
        assert await broker.history() == [*FRAMES[:7], b"reading"]
        assert broker.core.metrics.dropped_qos0 == 8
        assert caplog.text.count("the disk is too slow") == 1


@pytest.mark.parametrize(("topic", "seconds"), [(b"live/a", LAG_S / 2), (b"unwatched", 2 * LAG_S)])
async def test_a_burst_or_a_stream_without_viewers_only_slows_its_publisher(topic, seconds):
    async with during_a_commit(seconds) as (broker, _, camera, gate):
        peer = broker.session(b"camera").peer
        await camera.deliver(topic, *FRAMES[1:], qos=0)
        await broker.turns(lambda: peer.channel.paused)
        gate.release()
        await broker.turns(lambda: peer.published == len(FRAMES))
        assert await broker.history() == FRAMES


async def test_shedding_keeps_the_backlog_short_until_the_disk_has_recovered():
    clock = ManualClock()
    duration = CommitDuration(clock, lambda: False)
    shedding = Shedding(clock, duration)

    def sheds_at(commit_ms, backlog):
        duration.note_began()
        clock.advance(ms=commit_ms)
        duration.note_ended()
        duration.note_began()
        return shedding.sheds(100_000, backlog, 0)

    assert not sheds_at(3000, backlog=0.5)
    assert sheds_at(3000, backlog=0.8)
    assert sheds_at(1000, backlog=0.5)
    assert not sheds_at(1000, backlog=0.1)
    assert not sheds_at(100, backlog=0.9)
    clock.advance(ms=int(RECOVERY_S * 1000))
    assert not sheds_at(1000, backlog=0.9)
