"""A WebSocket client for the raw MQTT client."""

from websockets.client import ClientProtocol
from websockets.frames import Frame, Opcode
from websockets.uri import parse_uri


class Framed:
    """A WebSocket as a pair of streams."""

    def __init__(self, reader, writer):
        self.reader, self.writer = reader, writer
        self.transport, self.get_extra_info = writer.transport, writer.get_extra_info
        self.close, self.drain = writer.close, writer.drain
        self.messages = []
        self.pongs = []
        self.protocol = ClientProtocol(
            parse_uri("ws://localhost"), subprotocols=["mqtt"], max_size=None
        )

    async def open(self):
        self.protocol.send_request(self.protocol.connect())
        self.writer.write(b"".join(self.protocol.data_to_send()))
        self.protocol.receive_data(await self.reader.readuntil(b"\r\n\r\n"))
        assert self.protocol.events_received()[0].status_code == 101

    def write(self, data, opcode=Opcode.BINARY, *, fin=True):
        self.writer.write(Frame(opcode, data, fin).serialize(mask=True))

    async def read(self, size):
        while data := await self.reader.read(size):
            self.protocol.receive_data(data)
            frames = self.protocol.events_received()
            messages = [one.data for one in frames if one.opcode is Opcode.BINARY]
            self.messages += messages
            self.pongs += [one.data for one in frames if one.opcode is Opcode.PONG]
            if payload := b"".join(messages):
                return payload
        return b""
