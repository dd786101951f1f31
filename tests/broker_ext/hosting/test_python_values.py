"""A program may give any mapping as options, and annotate with names that are never imported."""

import builtins
from collections import ChainMap
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

import pytest
from amqtt.broker import Broker
from amqtt.errors import BrokerError
from amqtt.plugins.base import BasePlugin

from broker_ext import DurableBroker
from broker_ext.config.settings import read_settings
from broker_ext.testing import isolated
from tests.support.amqtt_broker import ACL_PLUGIN, DURABLE

if TYPE_CHECKING:
    from aiohttp import ClientSession

UPLINK = f"{__name__}.Uplink"
MAPPINGS = [MappingProxyType, ChainMap, *filter(None, [getattr(builtins, "frozendict", None)])]
configs = []


class Mode(Enum):
    FAST = "fast"


class Uplink(BasePlugin):
    """Logs in at some service, and is no login of the broker."""

    @dataclass
    class Config:
        """Names a class that only a type checker imports."""

        mode: Mode
        retries: int = 0
        users: Any = None
        http: ClientSession | None = None
        hooks: list[Callable[[ClientSession], None]] = field(default_factory=list)

    def __init__(self, context):
        super().__init__(context)
        configs.append(self.config)

    async def authenticate(self, http: ClientSession): ...


def nested(mapping, value):
    if isinstance(value, dict):
        return mapping({name: nested(mapping, item) for name, item in value.items()})
    return [nested(mapping, item) for item in value] if isinstance(value, list) else value


def with_uplink(data, **options):
    return DurableBroker(data, bind="127.0.0.1:0", config={"plugins": {UPLINK: options}})


def test_the_annotations_of_a_login_function_are_not_evaluated(tmp_path):
    def login(user: ClientSession, password, client_id) -> ClientSession: ...
    def too_short(user: ClientSession): ...

    DurableBroker(tmp_path, login=login)
    with pytest.raises(ValueError, match="login must be a function of"):
        DurableBroker(tmp_path, login=too_short)


async def test_a_plugin_with_undefined_annotations_gets_its_options(tmp_path):
    http, users = object(), MappingProxyType({})
    async with with_uplink(tmp_path, mode="fast", http=http, users=users):
        assert configs[-1] == Uplink.Config(Mode.FAST, users=users, http=http)
        assert configs[-1].users is users, "a copy would miss the program's changes"


@pytest.mark.parametrize("option", ["retries", "unknown"])
async def test_its_other_options_are_still_checked(tmp_path, option):
    with pytest.raises(BrokerError, match=option):
        await with_uplink(tmp_path, mode="fast", **{option: "text"}).__aenter__()


@pytest.mark.parametrize("mapping", MAPPINGS)
async def test_any_mapping_works_at_every_depth(tmp_path, mapping):
    ours = {"access": {"allow_anonymous": True}}
    acl = {"acl": {"anonymous": ["#"]}, "publish_acl": {"anonymous": ["#"]}}
    config = {
        "listeners": {"default": {"bind": "127.0.0.1:0"}},
        "plugins": {ACL_PLUGIN: acl, DURABLE: ours},
    }
    options = {"access": {"listeners": {"default": {"client_ids": {"*": ["*"]}}}}}
    expected = DurableBroker(tmp_path, config=config, **options)
    broker = DurableBroker(tmp_path, config=nested(mapping, config), **nested(mapping, options))
    async with expected:
        settings = expected.plugin.config
    async with broker:
        assert broker.plugin.config == settings
    with isolated(broker, access=mapping({"allow_anonymous": False})):
        async with broker:
            assert broker.plugin.config.access.of("default").allow_anonymous is False


@pytest.mark.parametrize("mapping", MAPPINGS)
def test_any_mapping_works_in_a_list(mapping):
    options = {"bridges": {"hub": {"addresses": ["mqtt://hub"], "topics": [{"pattern": "up/#"}]}}}
    assert read_settings(nested(mapping, options)) == read_settings(options)


async def test_amqtts_broker_takes_any_mapping_in_the_plugins_options(tmp_path):
    access = MappingProxyType({"password_file": "${FILE}"})
    plugins = {DURABLE: {"data": str(tmp_path), "access": access}}
    broker = Broker({"listeners": {"default": {"bind": "127.0.0.1:0"}}, "plugins": plugins})
    with pytest.raises(BrokerError, match=r"access\.password_file has .* plain text"):
        await broker.start()
    await broker.plugins_manager.close()
