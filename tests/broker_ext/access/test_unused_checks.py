"""Plugins whose checks are unusual, but are called. ``refused`` has those that are not."""

import pytest
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin, BaseTopicPlugin

from tests.broker_ext.access.deployment import deployed, may_publish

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


class WithReasons(BaseAuthPlugin, BaseTopicPlugin):
    async def authenticate(self, *, session):
        return session.password == "pw", "a reason"  # noqa: S105

    async def topic_filtering(self, *, topic, **_):
        return topic == "news", "a reason"


async def test_false_with_a_reason_is_a_denial():
    async with deployed(plugins={f"{__name__}.WithReasons": {}}) as broker:
        assert not await broker.admits(b"alice", password=b"wrong")
        client = await broker.login(b"alice", version=5)
        assert await may_publish(client, b"news")
        assert not await may_publish(client, b"vault")
