"""A plugin's message events fire once for each QoS 2 message, as with plain amqtt."""

from amqtt.plugins.base import BasePlugin

from broker_ext.wire import Pubcomp, Pubrec, Pubrel
from tests.broker_ext.access.deployment import deployed
from tests.support.waiting import until


class Ingest(BasePlugin):
    def __init__(self, context):
        super().__init__(context)
        self.received, self.broadcast = [], []

    async def on_broker_message_received(self, *, message, **_):
        self.received.append(message.data)

    async def on_broker_message_broadcast(self, *, message, **_):
        self.broadcast.append(message.data)


async def test_a_retransmission_fires_events_only_if_its_original_never_arrived(tmp_path):
    plugins, access = {f"{__name__}.Ingest": {}}, {"allow_anonymous": True}
    async with deployed(access=access, plugins=plugins, data=tmp_path) as broker:
        for dup in (False, True):
            meter = await broker.login(None)
            meter.publish(b"meters", b"first", 2, packet_id=7, dup=dup)
            await meter.next(Pubrec)
        meter.send(Pubrel(7))
        await meter.next(Pubcomp)
        meter.publish(b"meters", b"second", 2, packet_id=7, dup=True)
        ingest = broker.broker.plugins_manager.get_plugin("Ingest")
        await until(lambda: b"second" in ingest.broadcast)
        assert ingest.received == ingest.broadcast == [b"first", b"second"]
