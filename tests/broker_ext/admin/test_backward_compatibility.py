"""Scripts written against the first release keep working.

``controlled`` serves the control socket, through which commands reach the admin API.
"""

import json

import aiohttp
import pytest

from tests.broker_ext.admin.control_socket import ask, command, controlled
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.admin.steps import dead_letter


@pytest.mark.unix_socket
async def test_the_control_socket_answers_without_the_api_prefix(broker, tmp_path):
    async with controlled(broker, tmp_path) as control:
        connector = aiohttp.UnixConnector(str(control.path))
        async with aiohttp.ClientSession(connector=connector) as http:
            answer = await http.post("http://localhost/kick", json={"client_id": "c"})
            assert await answer.json() == {"result": {"kicked": False}}
            answer = await http.post("http://localhost/nothing")
            assert (await answer.json())["error"]["code"] == 404


async def test_a_change_without_the_prefix_needs_the_token(broker, tmp_path):
    async with admin_listener_of(broker, tmp_path) as operator:
        assert (await operator.ask("POST", "/kick", given={"client_id": "c"}))[0] == 401


async def test_sessions_and_counters_keep_their_old_json_keys(broker, tmp_path):
    created_ms = broker.clock.now_ms()
    client = await broker.connect(b"device", version=5, expiry=600)
    await client.subscribe(b"a")
    broker.clock.advance(ms=1000)
    await client.disconnect()
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2")
    await publisher.deliver(b"unsubscribed", b"3")
    async with controlled(broker, tmp_path):
        listed = await command(tmp_path, "sessions", "--unmask", "--json")
        assert (await ask(tmp_path, "figures"))["counts"]["logged"] == 2
    row = json.loads(listed.output)["sessions"][0]
    assert (row["client_id"], row["lag"], row["expiry_s"]) == ("device", 2, 600)
    assert (row["created_ms"], row["detached_ms"]) == (created_ms, created_ms + 1000)


async def test_the_outbox_commands_accept_their_old_flags(broker, tmp_path):
    await dead_letter(broker, b"a")
    broker.clock.advance(ms=86_400_000)
    async with controlled(broker, tmp_path):
        for words in (["backlog"], ["dead-letters"], ["show", "1"]):
            assert "erp" in (await command(tmp_path, "outbox", *words, "--unmask")).output
        for wrong in (["-1"], ["nan"], ["0", "--dead", "9d"]):
            refused = await command(tmp_path, "outbox", "purge", "--dead-days", *wrong)
            assert refused.exit_code == 2
        for flag, purged in (("--done-days=0", 0), ("--dead-days=1.5", 0), ("--dead-days=.5", 1)):
            printed = await command(tmp_path, "outbox", "purge", flag, "--json")
            assert json.loads(printed.output) == {"messages": purged}
