"""Raw clients of a broker in another process."""

from tests.support.mqtt import Client, open_connection


class Remote:
    """The broker on a port of this machine."""

    def __init__(self, port):
        self.port = port
        self.hooks_by_name = {}
        self._clients = []

    async def connect(self, client_id, **options):
        client = Client(self, *await open_connection(self.port))
        self._clients.append(client)
        client.connack = await client.connect(client_id, **options)
        assert client.connack.reason == 0, client.connack
        return client

    async def resume(self, client_id, **options):
        client = await self.connect(client_id, **options)
        assert client.connack.session_present, client_id
        return client

    async def offline_session(self, client_id, *filters, **options):
        """Leave a persistent session offline."""
        client = await self.connect(client_id, **options)
        await client.subscribe(*filters)
        await client.disconnect()

    def close(self):
        for client in self._clients:
            client.abort()
