"""The loopback port that replaces the control socket on Windows, tested on any system.

``controlled`` serves the control socket, through which commands reach the admin API.
"""

import socket

import aiohttp
import pytest

from broker_ext.admin.client import TOKEN_NAME
from broker_ext.admin.control_port import find_port
from broker_ext.admin.errors import NoBroker
from tests.broker_ext.admin.control_socket import ask, controlled


@pytest.fixture(autouse=True)
def _as_on_windows(monkeypatch):
    monkeypatch.setattr("broker_ext.admin.client.IS_WINDOWS", True)
    monkeypatch.setattr("broker_ext.admin.control.IS_WINDOWS", True)


async def test_only_a_client_with_the_token_is_answered(broker, tmp_path):
    async with controlled(broker, tmp_path) as control:
        assert await ask(tmp_path, "echo", word="hi") == "hi"
        assert control.path.stat().st_mode & 0o777 == 0o600
        port, _ = find_port(control.path)
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
            for headers in ({}, {"Authorization": "Bearer wrong"}):
                assert (await session.post("/api/sessions", headers=headers)).status == 401
                assert (await session.get("/health/ready", headers=headers)).status == 401
    assert not control.path.exists()


async def test_the_port_of_a_killed_broker_gets_no_request(broker, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        (tmp_path / TOKEN_NAME).write_text(f"{stranger.getsockname()[1]} old-token\n")
        with pytest.raises(NoBroker):
            await ask(tmp_path, "echo", word="secret")
        async with controlled(broker, tmp_path):
            assert await ask(tmp_path, "echo", word="hi") == "hi"
