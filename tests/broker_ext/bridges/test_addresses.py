"""A bridge tries each IP address of its remote broker's name."""

import socket

import pytest

from broker_ext.bridges import dialler
from tests.broker_ext.bridges.steps import connected, gateway
from tests.support.mqtt import running
from tests.support.ports import free_port


@pytest.fixture
async def resolve_to(monkeypatch):
    """Return a function that gives every name one loopback address for each port."""
    monkeypatch.setattr(dialler, "NEXT_ADDRESS_S", 0.02)

    def resolve_to(*ports):
        def getaddrinfo(*_, **__):
            kind = socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, ""
            return [(*kind, ("127.0.0.1", port)) for port in ports]

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    return resolve_to


@pytest.mark.linux("a full queue of connections drops each SYN")
async def test_a_bridge_gets_past_a_silent_and_a_refusing_address(resolve_to):
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):
        async with running() as hub:
            resolve_to(silent.getsockname()[1], free_port(), hub.port)
            async with gateway(hub, addresses=["mqtt://localhost"]) as edge:
                await connected(edge)
                assert len(hub.core.registry.owners) == 1
