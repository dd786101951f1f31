"""What a shard concludes from the heartbeats of another one.

Heartbeats carry a shard's position in the shared log. A shard pins the log while records cannot be
trimmed because that shard has not stored them.
"""

from types import SimpleNamespace

import pytest

from broker_ext.shards.coordination.heartbeats import ShardHeartbeat, ShardWatch

pytestmark = pytest.mark.thorough


async def test_the_time_that_a_shard_pins_the_log_is_reset_only_when_its_position_advances():
    """If a restart reset that time, a shard in a restart loop would never be given up."""
    watch = ShardWatch(2)
    now_s = watch._loop.time()
    watch._loop = SimpleNamespace(time=lambda: now_s)
    pinned_s = []
    for needs in (64, 64, 0, 64, 0, 64, 67):
        now_s += 1
        watch.note(ShardHeartbeat(1, "stalled", needs, needs, 0, 0.0))
        watch.note_own(ShardHeartbeat(0, "up", 99, 99, 0, 0.0), 99, hears=True)
        pinned_s.append(round(watch.pinned_s(1)))
    assert pinned_s == [0, 1, 2, 3, 4, 5, 0]
