"""An access check that returns a coroutine or a future decides by that object's result."""

import asyncio
from concurrent.futures import Future

import pytest
from amqtt.broker import Broker
from amqtt.contrib.http import RequestMethod, TopicAuthHttpPlugin, UserAuthHttpPlugin
from amqtt.plugins.base import BaseAuthPlugin, BaseTopicPlugin

from broker_ext.plugin.answers import final_answer
from tests.broker_ext.access.deployment import may_publish
from tests.broker_ext.access.host_program import hosting, make

RIGHT = "pw"
NEVER_ASKED = {"host": "127.0.0.1", "port": 0, "request_method": RequestMethod.POST}


async def later(answer):
    await asyncio.sleep(0)
    return answer


class AwaitableUser:
    def __await__(self):
        return later(self).__await__()


class Login(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return later(session.password == RIGHT)


class UserLogin(BaseAuthPlugin):
    async def authenticate(self, *, session):
        return session.password == RIGHT and AwaitableUser()


class HttpLogin(UserAuthHttpPlugin):
    authenticate = Login.authenticate


class LoginHost(Broker):
    async def _authenticate(self, session, _):
        return later(session.password == RIGHT)


class Topics(BaseTopicPlugin):
    async def topic_filtering(self, *, topic, **_):
        return later(topic == "open")


class HttpTopics(TopicAuthHttpPlugin):
    topic_filtering = Topics.topic_filtering


class TopicHost(Broker):
    async def _topic_filtering(self, _session, topic, _action):
        return later(topic == "open")


class DelegatingHost(Broker):
    async def _authenticate(self, *question):
        return await super()._authenticate(*question)

    async def _topic_filtering(self, *question):
        return await super()._topic_filtering(*question)


def plugins_with(plugin):
    options = NEVER_ASKED if plugin in (HttpLogin, HttpTopics) else {}
    return plugin and {f"{__name__}.{plugin.__name__}": options}


@pytest.mark.parametrize(
    ("host", "plugin"),
    [
        (Broker, Login),
        (Broker, UserLogin),
        (Broker, HttpLogin),
        (LoginHost, None),
        (DelegatingHost, Login),
    ],
)
async def test_a_wrong_password_is_refused(host, plugin):
    async with hosting(make(host, {}, plugins_with(plugin))) as broker:
        assert not await broker.admits(b"alice", password=b"wrong")
        assert await broker.admits(b"alice")


@pytest.mark.parametrize(
    ("host", "plugin"),
    [(Broker, Topics), (Broker, HttpTopics), (TopicHost, None), (DelegatingHost, Topics)],
)
async def test_a_denied_topic_is_denied(host, plugin):
    async with hosting(make(host, plugins=plugins_with(plugin))) as broker:
        client = await broker.login(b"alice", version=5)
        assert not await may_publish(client, b"closed")
        assert await may_publish(client, b"open")


async def test_tasks_and_the_futures_of_a_thread_pool_are_awaited_too():
    future = Future()
    future.set_result(False)
    assert await final_answer(later(asyncio.create_task(later(future)))) is False
