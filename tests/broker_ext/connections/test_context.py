"""amqtt's ``BrokerContext``, through which other plugins publish and see sessions."""

import pytest

from broker_ext.plugin.context import refuse_messages
from tests.support.amqtt_broker import running
from tests.support.waiting import REPLY_TIMEOUT_S, until


@pytest.mark.parametrize("state", ["stopped", "standby"])
@pytest.mark.parametrize("method", ["broadcast_message", "retain_message"])
async def test_a_stopped_or_standby_broker_raises_for_qos_1_and_2_and_drops_qos_0(
    tmp_path, state, method
):
    async with running(tmp_path) as broker:
        core, send = broker.core, getattr(broker.context, method)
        if state == "stopped":
            await broker.plugin.on_broker_pre_shutdown()
        else:
            refuse_messages(broker.broker, core)
        for qos in (1, 2):
            with pytest.raises(RuntimeError, match="not stored"):
                await send("a", b"x", qos)
        await send("a", b"x", 0)
        await send("a", b"x")
        await send("$SYS/a", b"x")
        assert core.metrics.dropped_publish_denied == 2


async def test_expired_and_clean_sessions_are_removed_from_the_context(tmp_path):
    named = {"amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": False}}
    async with running(tmp_path, plugins=named, session_expiry_interval=3600) as broker:
        for name in (b"kept", b"expired", b"clean"):
            client = await broker.subscriber(name, name, user=b"u", clean=name == b"clean")
            await client.disconnect()
        broker.context.get_session("expired").last_disconnect_time -= 4000
        await until(lambda: len(broker.context.subscriptions) <= 1, timeout_s=REPLY_TIMEOUT_S)
        assert [one.client_id for one in broker.context.sessions] == ["kept"]
