"""A program does not attach to a broker that lacks the protections of its configuration."""

import pytest
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from broker_ext.attach.protections import check_protections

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
