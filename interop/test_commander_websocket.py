"""A `Commander` that connects over WebSocket.

A commander is the client with which a backend sends commands to devices and learns their outcomes.
"""

import asyncio
import socket

import paho.mqtt.client as mqtt
import pytest
from amqtt.broker import Broker

from broker_ext import DurableSessionPlugin
from broker_ext.client import AsyncCommander
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.thorough


class SmallBufferClient(mqtt.Client):
    """A client whose send buffer is as small as on a real network."""

    def _create_socket_connection(self):
        connection = super()._create_socket_connection()
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16_384)
        return connection


@pytest.mark.asyncio
async def test_a_command_larger_than_the_send_buffer_does_not_stall_commands(tmp_path):
    options = {
        "data": tmp_path / "data",
        "events": True,
        "receipts": ["cmd/#"],
        "access": {"allow_anonymous": True},
    }
    broker = Broker(
        {
            "listeners": {"default": {"type": "ws", "bind": "127.0.0.1:0"}},
            "plugins": {"broker_ext.DurableSessionPlugin": options},
        }
    )
    client = SmallBufferClient(
        mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5, transport="websockets"
    )
    await broker.start()
    try:
        port = DurableSessionPlugin.of(broker).port()
        async with AsyncCommander(tmp_path / "j.db", port=port, client=client) as commander:
            sent = [await commander.send("nobody", bytes(size)) for size in (300_000, 1, 1)]
            async with asyncio.timeout(TIMEOUT_S):
                outcomes = [str(await commander.outcome(command_id)) for command_id in sent]
        assert outcomes == ["dropped (no_subscriber)"] * 3
    finally:
        await broker.shutdown()
