"""Common steps of the tests with shards on several hosts."""

import asyncio
from contextlib import suppress

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.wire import Connect, encode


async def visit(host, client_id, *, port=8883, tls=None, first=b""):
    """Connect, publish and leave. Returns Session Present, None = the client was not served."""
    connect = Connect(4, client_id.encode(), not client_id, 60, b"device", b"secret")
    with suppress(OSError, EOFError):
        async with asyncio.timeout(10):
            reader, writer = await asyncio.open_connection(host.name, port)
            try:
                writer.write(first)
                await writer.start_tls(tls or host.tls, server_hostname=host.name)
                writer.write(encode(connect, 4) + b"\x32\x06\x00\x01t\x00\x07x")
                answers = await reader.readexactly(8)
            finally:
                writer.transport.abort()
        if answers[3:] == b"\x00\x40\x02\x00\x07":
            return bool(answers[2])
    return None


async def owners(host, count):
    def ask():
        with suppress(CannotOperate):
            return [call(host.data / f"shard-{k}", "cluster")["owner"] for k in range(count)]
        return []

    return await asyncio.to_thread(ask)
