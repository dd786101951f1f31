"""A restart that keeps the former options sends no new credentials to a former address."""

import asyncio

import pytest
import yaml

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.config.settings import read_settings
from broker_ext.config.yaml_file import PLUGIN
from broker_ext.plugin.credentials import PAUSED, SentCredentials
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.plugin.sending_parts import PARTS
from tests.broker_ext.shards.served import served
from tests.broker_ext.sinks.receiver import answering
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.promise("P24h"), pytest.mark.unix_socket]


def write(folder, vendor, token):
    (folder / "token").write_text(token)
    hook = {"type": "webhook", "url": vendor.url, "filters": ["orders/#"]}
    hook["header_files"] = {"Authorization": str(folder / "token")}
    config = {"plugins": {PLUGIN: {"sinks": {"erp": hook}}}}
    (file := folder / "broker.yaml").write_text(yaml.safe_dump(config))
    return file


def received(vendor):
    """Return each topic with its token. A kill may repeat a request."""
    return {(one.topic, one.headers["authorization"]) for one in vendor.requests}


async def reports_pause(data):
    return PAUSED in (await command(data, "outbox", "backlog", "--json")).output


async def test_a_broker_that_is_started_again_reads_only_rotated_credentials(tmp_path):
    async with answering() as old, answering() as new:
        broker = DurableBroker(tmp_path / "d", bind="127.0.0.1:0", config=write(tmp_path, old, "a"))
        for number, edit in enumerate([(old, "a"), (old, "rotated"), (new, "b"), (new, "b")]):
            write(tmp_path, *edit)
            async with broker:
                await broker.publish(f"orders/{number}", "")
                await old.count(number + 1)
        assert [one.headers["authorization"] for one in old.requests] == ["a", *["rotated"] * 3]
        assert not new.requests


@pytest.mark.campaign
async def test_a_restarted_shard_pauses_a_sink_with_a_pending_edit(tmp_path):
    data = tmp_path / "d"

    async def restart_and_publish(broker, topic):
        broker.kill(0)
        await asyncio.to_thread(broker.wait_until_back, 0)
        assert not (await command(data, "publish", topic, "x")).exit_code

    async with answering() as old, answering() as new:
        file = write(tmp_path, old, "a")
        arguments = "--config", str(file), "--bind", f"127.0.0.1:{free_port()}"
        with served(data, 2, *arguments) as broker:
            write(tmp_path, old, "rotated")
            await restart_and_publish(broker, "orders/1")
            await old.count(1)
            write(tmp_path, new, "b")
            await restart_and_publish(broker, "orders/2")
            assert (await command(data, "reload")).exit_code == 1
            await until(lambda: reports_pause(data))
            assert received(old) == {("orders/1", "rotated")}
            assert broker.stop() == 0
        with served(data, 2, *arguments):
            await until(lambda: ("orders/2", "b") in received(new))


@pytest.mark.parametrize("part", PARTS)
def test_options_that_are_read_again_are_equal(part):
    """Otherwise a second start would forget the credentials of the first."""
    assert read_settings(PARTS[part]) == read_settings(PARTS[part])


def write_part(folder, kind, port, topic):
    """Write a file with one sink or bridge, whose secret is in the file `token`."""
    token = str(folder / "token")
    login = {"username": "u", "password_file": token}
    hook = {"url": f"http://127.0.0.1:{port}/", "header_files": {"Authorization": token}}
    sink = hook if kind == "webhook" else {"host": "127.0.0.1", "port": port, **login}
    options = {"sinks": {"erp": {"type": kind.split()[0], "filters": [topic], **sink}}}
    if kind == "bridge":
        topics = [{"pattern": topic, "direction": "out"}]
        hub = {"addresses": [f"mqtt://127.0.0.1:{port}"], "topics": topics, **login}
        options = {"bridges": {"erp": hub}}
    (file := folder / "broker.yaml").write_text(yaml.safe_dump({"plugins": {PLUGIN: options}}))
    return file


def forget_secrets(broker):
    """Leave a stopped broker with only what a supervisor gives to a shard."""
    broker._credentials = SentCredentials(broker._credentials.settings, broker._credentials.edits)


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["webhook", "bridge sink", "bridge"])
async def test_without_its_former_secret_a_part_pauses_until_the_edit_is_undone(kind, tmp_path):
    data, token = tmp_path / "d", tmp_path / "token"
    token.write_text("a")
    async with answering() as vendor, DurableBroker(tmp_path / "hub", bind="127.0.0.1:0") as hub:
        port = vendor.port if kind == "webhook" else hub.port
        broker = DurableBroker(
            data, bind="127.0.0.1:0", config=write_part(tmp_path, kind, port, "o")
        )
        async with broker:
            pass
        await until(lambda: not hub.clients())
        forget_secrets(broker)
        write_part(tmp_path, kind, free_port(), "o")
        token.unlink()
        async with broker:
            await broker.publish("o", "order", retain=True)
            await until(lambda: reports_pause(data))
            assert (vendor.requests, hub.clients()) == ([], {})
            write_part(tmp_path, kind, port, "o")
            token.write_text("a")
            assert not (await asyncio.to_thread(call, data, "reload"))["failures"]
            await until(lambda: vendor.requests or hub.retained("o"))


@pytest.mark.thorough
async def test_a_pause_gives_the_new_account_no_right_to_the_backlog(tmp_path):
    data, token = tmp_path / "d", tmp_path / "token"
    token.write_text("a")
    async with answering() as vendor:
        file = write_part(tmp_path, "webhook", vendor.port, "orders")
        async with (broker := DurableBroker(data, bind="127.0.0.1:0", config=file)):
            pass
        forget_secrets(broker)
        write_part(tmp_path, "webhook", vendor.port, "weather")
        token.write_text("b")
        async with broker:
            await broker.publish("orders", "")
        async with DurableBroker(data, bind="127.0.0.1:0", config=file) as broker:
            await broker.publish("weather", "")
            await vendor.count(1)
        assert received(vendor) == {("weather", "b")}
