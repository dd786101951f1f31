"""amqtt's HTTP topic plugin, configured in YAML as the manual prints it."""

from contextlib import closing

import pytest
import yaml
from aiohttp import test_utils, web

from broker_ext.cli.configuration import ANONYMOUS
from tests.broker_ext.cli.processes import run, serving
from tests.broker_ext.cli.test_manual import blocks
from tests.remote import Remote

HTTP = "amqtt.contrib.http.TopicAuthHttpPlugin"


@pytest.fixture
async def plugins(tmp_path, monkeypatch):
    """Its server answers with a bare status, which no other response mode takes for a yes."""
    monkeypatch.chdir(tmp_path)

    async def answer(_):
        return web.Response(status=204)

    (text,) = blocks("sessions", "yaml")
    plugins = yaml.safe_load(text)["plugins"]
    async with test_utils.RawTestServer(answer) as server:
        plugins[HTTP]["port"] = server.port
        yield plugins | {ANONYMOUS: {"allow_anonymous": True}}


async def test_serve_reads_the_response_mode(tmp_path, plugins):
    (tmp_path / "broker.yaml").write_text(yaml.safe_dump({"plugins": plugins}))
    arguments = "--config", "broker.yaml", "--bind", "127.0.0.1:0"
    assert run("serve", *arguments, "--check-config").code == 0
    with serving(*arguments) as broker, closing(Remote(broker.port)) as remote:
        client = await remote.connect(b"device")
        await client.subscribe(b"a")
        await client.deliver(b"a", b"allowed")
        assert await client.payloads(1) == [b"allowed"]


async def test_an_unknown_response_mode_is_named(tmp_path, plugins):
    plugins[HTTP]["response_mode"] = "code"
    (tmp_path / "broker.yaml").write_text(yaml.safe_dump({"plugins": plugins}))
    ended = run("serve", "--config", "broker.yaml", "--check-config")
    assert ended.code == 1
    assert f"{HTTP}: response_mode is 'code'; it must be one of status, json, text" in ended.err
