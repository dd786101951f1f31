"""amqtt plugins for ACLs and for MQTT 5 enhanced authentication."""

from dataclasses import dataclass, field
from typing import Any

from amqtt.broker import BrokerContext
from amqtt.plugins.base import BaseAuthPlugin, BasePlugin
from amqtt.plugins.topic_checking import TopicAccessControlListPlugin

from broker_ext.connections.authentication import Accepted, Challenge
from broker_ext.wire import Properties
from broker_ext.wire.properties import Property


class Lists(TopicAccessControlListPlugin):
    """The ACL plugin of amqtt, with a Config that accepts an ACL for each action."""

    @dataclass
    class Config:  # noqa: D106 - the base's
        publish_acl: dict[str, list[str]] = field(default_factory=dict)
        subscribe_acl: dict[str, list[str]] = field(default_factory=dict)
        receive_acl: dict[str, list[str]] = field(default_factory=dict)


class AnyName(BaseAuthPlugin):
    """A login that takes each client for the user that it names."""

    verifies_user_name = True

    async def authenticate(self, *, session: Any) -> bool:
        return bool(session.username)


def lists(**acl: dict[str, list[str]]) -> dict[str, Any]:
    everything = {user: ["#"] for user in ("alice", "bob")}
    given = {"publish_acl": everything, "subscribe_acl": everything, "receive_acl": everything}
    return {
        "tests.broker_ext.plugin.auth_plugins.AnyName": {},
        "tests.broker_ext.plugin.auth_plugins.Lists": given | acl,
    }


def properties(*pairs: tuple[int, Any]) -> Properties:
    return Properties(pairs)


class Riddle(BasePlugin[BrokerContext]):
    """An enhanced authentication method that accepts the answer "friend" as user alice."""

    authentication_method = "riddle"

    def authentication_exchange(self, *, client_id: str) -> RiddleExchange:
        return RiddleExchange(client_id)


class RiddleExchange:
    def __init__(self, client_id: str) -> None:
        self.client_id = client_id

    async def proceed(self, data: bytes | None) -> Challenge | Accepted | None:
        if data is None:
            return Challenge(b"who?")
        return Accepted(b"alice") if data == b"friend" else None


def method(name: bytes, data: bytes | None = None) -> Properties:
    more = () if data is None else ((Property.AUTHENTICATION_DATA, data),)
    return properties((Property.AUTHENTICATION_METHOD, name), *more)
