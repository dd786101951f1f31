"""A WebSocket client, and a round trip that checks a listener."""

from typing import Any

from broker_ext.wire import Decoder, Packet, Puback, Publish
from tests.support.mqtt import Client

TCP = {"type": "tcp", "bind": "127.0.0.1:0"}


async def there_and_back(client: Client) -> None:
    """A durable session over one connection: subscribe, publish, deliver."""
    assert (await client.connect(b"device")).reason == 0
    assert await client.subscribe((b"a/#", 1)) == b"\x01"
    number = client.publish(b"a/b", b"x")
    answers = [await client.any(), await client.any()]
    assert Puback(number) in answers
    delivered = next(p for p in answers if isinstance(p, Publish))
    assert delivered.payload == b"x"
    client.send(Puback(delivered.packet_id))
    await client.quiet()


class WebSocketClient:
    """MQTT over WebSocket messages that are cut where a test wants it."""

    def __init__(self, websocket: Any) -> None:
        self._websocket = websocket
        self._decoder = Decoder(server=False)
        self._packets: list[Packet] = []

    async def send(self, data: bytes, *, cut: int) -> None:
        for start in range(0, len(data), cut):
            await self._websocket.send(data[start : start + cut])

    async def next(self) -> Any:
        while not self._packets:
            self._packets += self._decoder.feed(await self._websocket.recv())
        return self._packets.pop(0)
