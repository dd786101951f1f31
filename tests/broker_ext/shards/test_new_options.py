"""A lagging shard that restarts with lower limits still applies earlier messages like the other
shards.
"""

import pytest

from broker_ext.wire import Puback
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401

pytestmark = pytest.mark.thorough


async def test_lower_limits_hold_only_for_later_messages(tmp_path):
    async with sharded(tmp_path) as shards:
        device = await shards.offline_session(1, b"#")
        await shards[1].stop()
        publisher = await shards.connect(0)
        for topic in (b"a/b/1", b"a/b/2"):
            publisher.publish(topic, b"early", retain=True)
            await publisher.next(Puback)
        lower = {"max_topic_levels": 2, "max_retained_messages": 1}
        await shards[1].start(shards=shards[1].settings.shards, **lower)
        await shards[1].core.router.publish_and_wait(b"a/b/3", b"too deep", 1)
        publisher.publish(b"c", b"late", retain=True)
        await publisher.next(Puback)
        await shards.settle()
        assert await (await shards.connect(device)).payloads(3) == [b"early", b"early", b"late"]
        for one in shards:
            assert sorted(one.core.retained.messages) == [b"a/b/1", b"a/b/2"]
