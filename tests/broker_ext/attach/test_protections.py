"""A program does not attach to a broker that lacks the protections of its configuration."""

from contextlib import AsyncExitStack

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.admin.problems import problems_of
from broker_ext.attach.protections import check_protections
from tests.support.waiting import until

pytestmark = pytest.mark.unix_socket

OURS = "broker_ext.DurableSessionPlugin"
PLUGINS = {
    "password_file": {OURS: {"access": {"password_file": "empty"}}},
    "acl_file": {OURS: {"access": {"listeners": {"default": {"acl_file": "acl"}}}}},
    "FileAuthPlugin": {"amqtt.plugins.authentication.FileAuthPlugin": {"password_file": "empty"}},
    "TopicTabooPlugin": {"amqtt.plugins.topic_checking.TopicTabooPlugin": {}},
    "AttachedLogin": {"broker_ext.AttachedLogin": {}},
}


async def test_each_missing_protection_is_named(tmp_path):
    configs = {name: {"plugins": plugins} for name, plugins in PLUGINS.items()}
    configs["ssl"] = {"listeners": {"tls": {"ssl": True, "certfile": "a", "keyfile": "b"}}}
    async with DurableBroker(tmp_path, bind="127.0.0.1:0"):
        for name, config in configs.items():
            with pytest.raises(BrokerError, match=f"{name}.*restart the broker"):
                await DurableBroker(tmp_path, config=config, attach=True).__aenter__()


@pytest.mark.parametrize("name", PLUGINS)
async def test_the_brokers_configuration_attaches_from_anywhere(tmp_path, monkeypatch, name):
    data, config = tmp_path / "data", {"plugins": PLUGINS[name]}
    edited = config | {
        "session_expiry_interval": "9d",
        "listeners": {"new": {"bind": "127.0.0.1:1"}},
    }
    (tmp_path / "empty").touch()
    (tmp_path / "acl").write_text("pattern deny #\n")
    monkeypatch.chdir(tmp_path)
    async with DurableBroker(data, bind="127.0.0.1:0", config=config) as server:
        monkeypatch.chdir(data)
        for number, own in enumerate((config, edited, None)):
            async with DurableBroker(data, config=own, attach=True) as program:
                await program.publish(f"a/{number}", "on", retain=True)
        assert len(server.retained("a/+")) == 3


def test_another_listeners_protection_is_not_enough():
    with pytest.raises(ValueError, match="'default' with ssl"):
        check_protections({"default": {"ssl"}}, {"default": set(), "tls": {"ssl"}})


def test_a_listener_that_only_the_broker_has_needs_the_common_protections():
    protected = {"default": {"ssl", "password_file"}}
    check_protections(protected, protected | {"local": {"password_file"}})
    with pytest.raises(ValueError, match="'local' with password_file"):
        check_protections(protected, protected | {"local": set()})


@pytest.mark.thorough
async def test_a_program_does_not_return_to_a_broker_that_has_lost_a_protection(
    tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("broker_ext.attach.program_side.program.START_S", 0.0)
    (tmp_path / "empty").touch()
    config = {"plugins": PLUGINS["password_file"]}
    program = DurableBroker("data", config=config, attach=True)
    async with AsyncExitStack() as running:
        async with DurableBroker("data", bind="127.0.0.1:0", config=config):
            await running.enter_async_context(program)
        await until(lambda: "keeps trying: no broker" in caplog.text)
        async with DurableBroker("data", bind="127.0.0.1:0") as server:
            await until(lambda: problems_of(server.plugin.broker, b""))
            assert "password_file" in problems_of(server.plugin.broker, b"")[0]["text"]
    assert "is attached again" not in caplog.text
