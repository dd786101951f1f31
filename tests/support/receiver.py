"""The receiving side of a client's session, which outlives its connections."""

from broker_ext.wire import Puback, Pubcomp, Publish, Pubrec, Pubrel


class Receiver:
    """Acknowledges messages as the specification wants it, and discards repetitions of QoS 2.

    payloads: what the application has got.
    awaiting_pubrel: the packet ids of QoS 2 messages that are not released yet.
    """

    def __init__(self):
        self.payloads = []
        self.awaiting_pubrel = set()

    def take(self, packet):
        """Give a PUBLISH to the application, without an answer."""
        if packet.qos < 2 or packet.packet_id not in self.awaiting_pubrel:
            self.payloads.append(packet.payload)
        if packet.qos == 2:
            self.awaiting_pubrel.add(packet.packet_id)

    def answer(self, client, packet):
        """Handle a PUBLISH with QoS 1 or 2, or a PUBREL."""
        if type(packet) is Publish:
            self.take(packet)
            client.send((Pubrec if packet.qos == 2 else Puback)(packet.packet_id))
        else:
            assert type(packet) is Pubrel, packet
            self.awaiting_pubrel.discard(packet.packet_id)
            client.send(Pubcomp(packet.packet_id))

    async def read(self, client):
        """Answer the packets that have been sent so far."""
        for packet in await client.until_ping():
            self.answer(client, packet)

    async def settle(self, client):
        """Answer packets until the session has no backlog and nothing in flight."""
        while not client.broker.is_idle(client.client_id):
            await self.read(client)
            await client.broker.core.committer.drain()

    async def run(self, client):
        """Answer packets until the task is cancelled."""
        while True:
            self.answer(client, await client.any())
