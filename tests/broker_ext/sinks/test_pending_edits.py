"""A reload must not give new credentials the backlog of filters that an edit is removing."""

import asyncio

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.cli.configuration import read_yaml, serving_config
from broker_ext.config.settings import read_settings
from broker_ext.config.yaml_file import PLUGIN, our_options
from tests.support.ports import free_port

pytestmark = [pytest.mark.promise("P24"), pytest.mark.thorough, pytest.mark.unix_socket]


def write(folder, kind, port, filters, name="erp"):
    token = str(folder / "token")
    sink = {"url": f"http://127.0.0.1:{port}/", "header_files": {"Authorization": token}}
    if kind == "bridge":
        sink = {"host": "127.0.0.1", "port": port, "username": "u", "password_file": token}
    sinks = {name: {"type": kind, "filters": filters, **sink}}
    (file := folder / "broker.yaml").write_text(
        yaml.safe_dump({"plugins": {PLUGIN: {"sinks": sinks}}})
    )
    return file


@pytest.mark.parametrize("kind", ["webhook", "bridge"])
async def test_a_reload_keeps_the_credentials_of_a_sink_that_is_losing_a_filter(kind, tmp_path):
    port, data = free_port(), tmp_path / "d"
    (token := tmp_path / "token").write_text("acme")
    file = write(tmp_path, kind, port, ["orders/#"])

    async def failures():
        preview = await asyncio.to_thread(call, data, "reload_dry_run")
        result = await asyncio.to_thread(call, data, "reload")
        assert preview["failures"] == result["failures"]
        return result["failures"]

    async with DurableBroker(data, bind=f"127.0.0.1:{free_port()}", config=file) as broker:
        (sink,) = broker.plugin._service.broker.sinks.sinks
        write(tmp_path, kind, port, ["weather/#"])
        assert await failures() == []
        token.write_text("globex")
        for edit in (
            lambda: write(tmp_path, kind, port, ["weather/#"]),
            lambda: write(tmp_path, kind, port + 1, ["orders/#"], name="other"),
            lambda: file.write_text("plugins: ["),
        ):
            edit()
            (failure,) = await failures()
            assert "restart the broker" in failure
            assert b"acme" in sink.sender.account
        write(tmp_path, kind, port, ["orders/#", "weather/#"])
        assert await failures() == []
        assert b"globex" in sink.sender.account
        write(tmp_path, kind, port, ["orders/#"], name="renamed")
        token.write_text("rotated")
        assert await failures() == []
        assert b"rotated" in sink.sender.account
        file.unlink()
        token.write_text("third")
        assert await failures() == []


def test_serve_tells_the_plugin_of_its_file(tmp_path):
    file = write(tmp_path, "webhook", 1, ["orders/#"])
    config = serving_config(read_yaml(file), file=file)
    assert read_settings(our_options(config)).config_file == file
