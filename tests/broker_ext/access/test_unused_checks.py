"""Plugins that resemble those whose checks are never called. ``refused`` has the latter."""

import pytest
from amqtt.plugins.base import BasePlugin, BaseTopicPlugin

from tests.broker_ext.access.deployment import deployed

pytestmark = pytest.mark.thorough


async def refuse(self, **_):  # noqa: ARG001
    return False


class LogsInElsewhere(BasePlugin):
    async def authenticate(self, api_key): ...


class OnlyAcl(BaseTopicPlugin):
    def acl_for(self, _view):
        return None


class EveryEvent(BasePlugin):
    def __getattr__(self, name):
        return refuse.__get__(self)


@pytest.mark.parametrize("plugin", [LogsInElsewhere, OnlyAcl, EveryEvent])
async def test_a_correct_plugin_starts_without_a_warning(plugin, caplog):
    async with deployed(None, {"allow_anonymous": True}, {f"{__name__}.{plugin.__name__}": {}}):
        assert [one for one in caplog.records if one.name == "amqtt_durable.access"] == []
