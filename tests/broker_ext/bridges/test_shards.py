"""The bridge of the first shard keeps the messages of all shards through an edit."""

from dataclasses import replace

import pytest

from tests.broker_ext.bridges.steps import bridged
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.gateway.uplink import Uplink
from tests.support.mqtt import running
from tests.support.ports import free_port

pytestmark = pytest.mark.thorough


async def test_a_renamed_and_edited_bridge_keeps_the_backlog_of_all_shards(tmp_path):
    async with running() as hub:
        uplink = Uplink(free_port(), hub.port, 0)
        async with sharded(tmp_path, bridges=bridged(uplink.port, client_id="edge")) as shards:
            there, device = await hub.subscriber(b"backend", b"#"), await shards.connect(1)
            await device.deliver(b"out/b", b"parked")
            await device.deliver(b"out/a", b"stored")
            first = shards[0]
            options = first.core.settings.shards
            await first.stop()
            await device.deliver(b"out/a", b"in the shared log")
            (edited,) = bridged(uplink.port, {"pattern": "+/a"}, client_id="edge")
            (restored,) = bridged(uplink.port, client_id="edge")
            await uplink.restore()
            await first.start(shards=options, bridges=(replace(edited, name="cloud"),))
            assert await there.payloads(2) == [b"stored", b"in the shared log"]
            await first.restart(shards=options, bridges=(replace(restored, name="cloud"),))
            while (payload := (await there.payloads(1))[0]) != b"parked":
                assert payload in (b"stored", b"in the shared log"), "it was not acknowledged yet"
        uplink.cut()
