"""The start warns of a plugin's access check that amqtt would never call."""

import pytest
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin, BaseTopicPlugin

from tests.broker_ext.access.deployment import deployed

pytestmark = pytest.mark.thorough


async def refuse(self, **_):  # noqa: ARG001
    return False


class TopicsOnLoginBase(BaseAuthPlugin):
    authenticate = topic_filtering = refuse


class LoginOnTopicBase(BaseTopicPlugin):
    authenticate = topic_filtering = refuse


class LoginOnPlainBase(BasePlugin):
    authenticate = refuse


class MisspelledTopics(BaseTopicPlugin):
    topic_filter = refuse


class MisspelledLogin(BaseAuthPlugin):
    authenticate_user = refuse


class Both(BaseAuthPlugin, BaseTopicPlugin):
    authenticate = topic_filtering = refuse


class OnlyAcl(BaseTopicPlugin):
    def acl_for(self, _view):
        return None


class EveryEvent(BasePlugin):
    def __getattr__(self, name):
        return refuse.__get__(self)


async def warnings_at_start(plugin, caplog):
    async with deployed(plugins={f"{__name__}.{plugin.__name__}": {}}):
        return [one.getMessage() for one in caplog.records if one.name == "amqtt_durable.access"]


@pytest.mark.parametrize(
    ("plugin", "words"),
    [
        (TopicsOnLoginBase, ".topic_filtering() is never called"),
        (LoginOnTopicBase, ".authenticate() is never called"),
        (LoginOnPlainBase, ".authenticate() is never called"),
        (MisspelledTopics, " does not define topic_filtering()"),
        (MisspelledLogin, " does not define authenticate()"),
    ],
)
async def test_a_check_that_is_never_called_is_named(plugin, words, caplog):
    (warning,) = await warnings_at_start(plugin, caplog)
    assert warning.startswith(plugin.__name__ + words)


@pytest.mark.parametrize("plugin", [Both, OnlyAcl, EveryEvent])
async def test_a_correct_plugin_gets_no_warning(plugin, caplog):
    assert await warnings_at_start(plugin, caplog) == []
