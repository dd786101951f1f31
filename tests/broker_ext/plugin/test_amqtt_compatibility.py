"""RELIES_ON lists the amqtt internals that the plugin uses. If one is missing, the start fails."""

import ast
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from amqtt.broker import Broker, Server
from amqtt.errors import BrokerError, PluginInitError
from amqtt.session import Session

from broker_ext.plugin import requires as known
from broker_ext.plugin.requires import RELIES_ON, IncompatibleAmqttError, check
from tests.support.amqtt_broker import configuration, running

AMQTTS = {"amqtt_broker", "self._amqtt_broker", "self._manager", "plugin", "self._plugin", "fresh"}
"""The variables in which ``broker_ext.plugin`` keeps amqtt's objects."""


def test_every_private_name_of_amqtt_that_is_used_is_in_the_list() -> None:
    used = {
        node.attr
        for source in Path(known.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(source.read_text()))
        if isinstance(node, ast.Attribute)
        and node.attr.startswith("_")
        and ast.unparse(node.value) in AMQTTS
    }
    assert used
    assert used <= {name for names in RELIES_ON.values() for name in names}


@pytest.mark.parametrize(
    ("kind", "name"), [(k, n) for k, names in RELIES_ON.items() for n in names]
)
def test_a_missing_attribute_is_named_in_the_error(kind: str, name: str) -> None:
    there = dict.fromkeys(RELIES_ON[kind])
    check(kind, SimpleNamespace(**there))
    del there[name]
    with pytest.raises(IncompatibleAmqttError, match=rf"{kind}\.{name}\b.*matching pair"):
        check(kind, SimpleNamespace(**there))


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (owner, name)
        for owner in (Broker, Server, Session)
        for name in RELIES_ON[owner.__name__]
        if hasattr(owner, name)
    ],
)
async def test_creating_a_broker_fails_if_amqtt_lacks_an_attribute(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, owner: type, name: str
) -> None:
    monkeypatch.delattr(owner, name)
    data = tmp_path / "data"
    with pytest.raises(PluginInitError) as raised:
        Broker(configuration(data))
    assert isinstance(raised.value.__cause__, IncompatibleAmqttError)
    assert f"{owner.__name__}.{name}" in str(raised.value.__cause__)
    assert not data.exists()


@pytest.mark.parametrize("name", ["_auth_plugins", "_topic_plugins", "_event_plugin_callbacks"])
async def test_the_start_fails_if_the_plugin_manager_lacks_an_attribute(
    tmp_path: Path, name: str
) -> None:
    broker = Broker(configuration(tmp_path))
    there = getattr(broker.plugins_manager, name)
    if name == "_event_plugin_callbacks":
        start = there["broker_pre_start"]
        delattr(broker.plugins_manager, name)
        with pytest.raises(AttributeError, match=name):  # amqtt fails before we are asked
            await broker.start()
        plugin: Any = start[-1].__self__
        await plugin.on_broker_pre_start()
        with pytest.raises(BrokerError, match=name):
            await broker._start_listeners()
        return
    delattr(broker.plugins_manager, name)
    with pytest.raises(BrokerError, match=rf"PluginManager\.{name}\b"):
        await broker.start()
    setattr(broker.plugins_manager, name, there)
    async with running(tmp_path):  # the failed start has released the store
        pass
