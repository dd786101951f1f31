"""Real responses against the OpenAPI document.

``controlled`` serves the control socket, through which commands reach the admin API.
"""

import asyncio

import jsonschema
import pytest

from broker_ext.admin.catalog import OPERATIONS
from tests.broker_ext.admin.all_shards.fleet import FakeShard, states_of
from tests.broker_ext.admin.control_socket import controlled, post
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.http_api import ARGUMENTS, admin_listener_of
from tests.broker_ext.admin.steps import dead_letter, park
from tests.broker_ext.commands.steps import send
from tests.broker_ext.inline.programs import add, idle


@pytest.mark.thorough
async def test_every_response_has_exactly_the_keys_of_its_schema(broker, tmp_path):
    await park(broker, b"gone", "a")
    await broker.offline_session(b"offline", b"a")
    await broker.subscriber(b"online", b"a", b"$share/g/a")
    publisher = await broker.connect(b"p", clean=True)
    publisher.publish(b"r", b"1", qos=0, retain=True)
    await publisher.deliver(b"a", b"1")
    for topic in (b"x", b"y"):
        await dead_letter(broker, topic)
    await broker.connect(b"forgetful", version=5, expiry=0)
    door = await broker.subscriber(b"door", b"cmd/door")
    await send(broker, "unsent", device="nobody")
    await send(broker, "replied", response_topic="replies/replied")
    await door.publishes(1)
    await door.deliver(b"replies/replied", b"opened")
    is_finished, cluster = asyncio.Event(), FakeCluster()

    async def hold_up_replay(message):
        if message.replayed:
            await is_finished.wait()

    await add(broker, hold_up_replay)
    await publisher.deliver(b"s/1", b"1")
    await idle(broker)
    broker.core.shard = FakeShard(0, states_of("up", "down"))
    async with admin_listener_of(broker, tmp_path) as operator:
        _, document = await operator.ask("GET", "/openapi.json")
        components = document["components"]
        for schema in components["schemas"].values():
            schema["additionalProperties"] = False

        def validate(value, described):
            schema = described["content"]["application/json"]["schema"]
            jsonschema.validate(value, {**schema, "components": components})

        for name in [name for name in OPERATIONS if name != "rekey"]:  # it needs keys
            operation = document["paths"][f"/api/{name}"]["post"]
            broker.core.cluster = None if name.startswith("replay") else cluster
            given = ARGUMENTS.get(name, {})
            validate(given, operation["requestBody"])
            status, answer = await operator.call(name, token=operator.token, **given)
            assert status == 200, (name, answer)
            assert "$ref" in str(operation["responses"]["200"]), f"{name} has no typed result"
            validate(answer, operation["responses"]["200"])
            status, answer = await operator.call(name, token=operator.token, misspelt=1)
            assert status == 400
            validate(answer, operation["responses"]["default"])
    is_finished.set()


@pytest.mark.unix_socket
async def test_a_body_is_read_as_windows_tools_send_it(broker, tmp_path):
    async with controlled(broker, tmp_path):
        for encoding in ("utf-8-sig", "utf-16"):
            body = '{"word": "ä"}\r\n'.encode(encoding)
            assert await post(tmp_path, "echo", body) == (200, {"result": "ä"})
