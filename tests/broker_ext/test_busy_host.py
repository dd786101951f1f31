"""A program's own jobs fill asyncio's default executor, and nothing of ours waits behind them."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from broker_ext import DurableBroker
from broker_ext.access.http_client import new_session
from broker_ext.bridges.dialler import connect_socket
from broker_ext.client import AsyncCommander, AsyncFollower
from tests.support.executor import full_default_executor

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.mark.main_path
async def test_webhooks_and_bridges_resolve_names():
    async def answer(_request):
        return web.Response(status=204)

    async with RawTestServer(answer) as server, new_session(connections=1, timeout_s=20) as session:
        with full_default_executor(), await connect_socket("localhost", server.port):
            async with session.get(f"http://localhost:{server.port}") as response:
                assert response.status == 204


async def test_a_follower_connects_and_a_commander_sends(tmp_path):
    async with DurableBroker(tmp_path / "data", bind="127.0.0.1:0", retain_for="1h") as broker:
        with full_default_executor():
            async with AsyncCommander(tmp_path / "journal", port=broker.port) as commander:
                await commander.send("door", "open", id="a")
                assert [one.id for one in await commander.commands()] == ["a"]
            async with AsyncFollower("cmd/#", port=broker.port) as follower:
                reading = asyncio.ensure_future(anext(follower))
                while not reading.done():
                    await broker.publish("cmd/door", "open")
                    await asyncio.wait([reading], timeout=0.05)
                assert reading.result().payload == b"open"
