"""Inline subscriptions live on shard 0.

An inline subscription (``plugin.subscribe``) is a persistent session of the embedding program.
"""

import pytest

from tests.broker_ext.shards.in_process import sharded

pytestmark = pytest.mark.thorough


async def test_shard_0_receives_the_messages_of_all_shards_and_others_refuse(tmp_path):
    async with sharded(tmp_path) as shards:
        for name in ("app", "warehouse", "a", "d"):
            with pytest.raises(RuntimeError, match="shard 0"):
                shards[1].core.inline.subscribe(name, "a")
        async with shards[0].core.inline.subscribe("app", "a") as messages:
            await (await shards.connect(1)).deliver(b"a", b"from shard 1")
            assert (await anext(messages)).payload == b"from shard 1"
