"""A broker with a client on each kind of transport."""

import asyncio
import contextlib
from contextlib import asynccontextmanager

import pytest
from amqtt.adapters import StreamReaderAdapter, StreamWriterAdapter

from tests.broker_ext.listeners.framed import Framed
from tests.support.amqtt_broker import running
from tests.support.mqtt import Client, open_connection

KINDS = ["tcp", "tls", "ws", "wss", "external"]
TCP = {"type": "tcp", "bind": "127.0.0.1:0"}


@pytest.fixture
def serving(tmp_path, certificate):
    """Makes a broker, and a client ``device`` on one kind of transport."""

    @asynccontextmanager
    async def serve(kind, options=None, **connect):
        listener = {**TCP, "type": {"tls": "tcp", "wss": "ws"}.get(kind, kind)}
        tls = {}
        if kind in ("tls", "wss"):
            listener.update(ssl=True, certfile=certificate.certfile, keyfile=certificate.keyfile)
            tls = {"ssl": certificate.client}
        listeners = {"default": TCP, "it": listener}
        async with contextlib.AsyncExitStack() as stack:
            served = await stack.enter_async_context(asyncio.TaskGroup())
            broker = await stack.enter_async_context(
                running(tmp_path, listeners=listeners, options=options)
            )

            def accept(reader, writer):
                streams = StreamReaderAdapter(reader), StreamWriterAdapter(writer)
                served.create_task(broker.broker.external_connected(*streams, "it"))

            if kind == "external":
                server = await asyncio.start_server(accept, "127.0.0.1", 0)
                stack.callback(server.close)
                port = server.sockets[0].getsockname()[1]
            else:
                port = broker.port("it")
            reader, writer = await open_connection(port, **tls)
            if kind in ("ws", "wss"):
                reader = writer = Framed(reader, writer)
                await writer.open()
            device = Client(broker, reader, writer)
            broker.clients.append(device)
            assert (await device.connect(b"device", **connect)).reason == 0
            yield broker, device

    return serve


def connection_of(broker):
    return broker.core.registry.owners[b"device"].peer
