"""A text claim of amqtt's JWT topic plugin is one filter."""

import jwt
import pytest
from amqtt.broker import Broker
from amqtt.contrib.jwt import TopicAuthJwtPlugin

from broker_ext.wire import Puback, Reason
from tests.support.amqtt_broker import running

pytestmark = pytest.mark.thorough

SECRET = "s" * 32
CLAIMS = {f"{action}_claim": "topics" for action in ("publish", "subscribe", "receive")}
STANDARD = "amqtt.contrib.jwt.TopicAuthJwtPlugin"
TOPICS = ("sensors/1", "sensors/2", "doors/vault", "s", "public")


class WithPublicTopic(TopicAuthJwtPlugin):
    async def topic_filtering(self, *, session, topic, action):
        return topic == "public" or await super().topic_filtering(
            session=session, topic=topic, action=action
        )


async def allowed_topics(folder, claim, plugin=STANDARD, key=SECRET):
    plugins = {
        "amqtt.contrib.jwt.UserAuthJwtPlugin": {"secret_key": key, "user_claim": "user"},
        plugin: {"secret_key": SECRET, **CLAIMS},
    }
    token = jwt.encode({"user": "alice", "topics": claim}, jwt.Key.load(key, "HS256")).encode()
    async with running(folder, plugins=plugins) as broker:
        client = await broker.connect(b"a", user=b"alice", password=token, version=5)
        for topic in TOPICS:
            client.publish(topic.encode(), b"")
        return [one for one in TOPICS if (await client.next(Puback)).reason < Reason.NOT_AUTHORIZED]


@pytest.mark.parametrize(
    ("claim", "topics"),
    [
        pytest.param("sensors/#", ["sensors/1", "sensors/2"], marks=pytest.mark.main_path),
        ("sensors/+", ["sensors/1", "sensors/2"]),
        ("sensors/1", ["sensors/1"]),
        ("", []),
        (["sensors/1", "s"], ["sensors/1", "s"]),
    ],
)
async def test_a_claim_allows_only_its_topics(tmp_path, claim, topics):
    assert await allowed_topics(tmp_path, claim) == topics


async def test_a_text_claim_with_another_signature_allows_nothing(tmp_path):
    assert await allowed_topics(tmp_path, "#", key="o" * 32) == []


async def test_a_subclass_gets_the_correction_and_keeps_its_own_topics(tmp_path):
    allowed = await allowed_topics(tmp_path, "sensors/#", f"{__name__}.WithPublicTopic")
    assert allowed == ["sensors/1", "sensors/2", "public"]


async def test_an_override_of_the_brokers_check_gets_the_correction(tmp_path, monkeypatch):
    standard = Broker._topic_filtering

    async def check(self, session, topic, action):
        return topic == "public" or await standard(self, session, topic, action)

    monkeypatch.setattr(Broker, "_topic_filtering", check)
    assert await allowed_topics(tmp_path, "sensors/#") == ["sensors/1", "sensors/2", "public"]
