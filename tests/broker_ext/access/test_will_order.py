"""A will is checked before the disconnect event, at which a topic plugin may forget the client."""

import asyncio

import pytest
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin

from broker_ext.wire import ConnectWill
from tests.broker_ext.access.deployment import deployed


class SessionTracker(BaseAuthPlugin, BaseTopicPlugin):
    def __init__(self, context):
        super().__init__(context)
        self.known = set()
        self.events = []

    async def authenticate(self, *, session):
        self.known.add(session.client_id)
        return True

    async def topic_filtering(self, *, session, **_):
        await asyncio.sleep(0.02)
        return session.client_id in self.known

    async def on_broker_client_connected(self, **_):
        self.events.append("connected")

    async def on_broker_client_disconnected(self, *, client_id, **_):
        self.events.append("disconnected")
        self.known.discard(client_id)


@pytest.fixture
async def deployment(_in_its_folder):
    async with deployed(plugins={f"{__name__}.SessionTracker": {}}) as broker:
        backend = await broker.login(b"backend")
        await backend.subscribe(b"status")
        sensor = await broker.login(b"sensor", will=ConnectWill(b"status", b"offline", 1, False))
        yield broker, broker.broker.plugins_manager.get_plugin("SessionTracker"), backend, sensor


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_a_will_has_the_rights_at_the_disconnect_and_the_client_can_reconnect(
    deployment, is_revoked
):
    broker, tracker, backend, sensor = deployment
    if is_revoked:
        tracker.known.remove("sensor")
    sensor.abort()
    await broker.event("disconnected")
    if is_revoked:
        await broker.core.wills.settle()
    await (await broker.login(b"sensor")).deliver(b"status", b"online")
    expected = [b"online"] if is_revoked else [b"offline", b"online"]
    assert await backend.payloads(len(expected)) == expected


async def test_a_takeover_keeps_the_order_of_events(deployment):
    broker, tracker, backend, _ = deployment
    await broker.login(b"sensor")
    assert await backend.payloads(1) == [b"offline"]
    assert tracker.events[-2:] == ["disconnected", "connected"]
