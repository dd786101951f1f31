"""A plugin's message is stored when its call returns, or the call says that it is not."""

import pytest

from broker_ext.plugin.context import refuse_messages
from tests.seam.amqtt_broker import running


@pytest.mark.parametrize("state", ["stopped", "standby"])
@pytest.mark.parametrize("method", ["broadcast_message", "retain_message"])
async def test_a_broker_that_does_not_serve_says_so(tmp_path, state, method):
    async with running(tmp_path) as broker:
        hub, send = broker.hub, getattr(broker.context, method)
        if state == "stopped":
            await broker.plugin.on_broker_pre_shutdown()
        else:
            refuse_messages(broker.broker, hub)
        for qos in (1, 2):
            with pytest.raises(RuntimeError, match="not stored"):
                await send("a", b"x", qos)
        await send("a", b"x", 0)
        await send("a", b"x")
        await send("$SYS/a", b"x")
        assert hub.figures.dropped_publish_denied == 2
