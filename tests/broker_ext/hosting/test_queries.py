"""``clients`` and ``retained``: what a program asks its own broker."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker
from tests.broker_ext.access.deployment import dial, users, write
from tests.support.waiting import until, wait_until


async def test_clients_lists_the_connected_devices_and_no_handler(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("passwd", users("alice"))
    access = {"password_file": "passwd", "allow_anonymous": True}
    broker = DurableBroker("data", bind="127.0.0.1:0", access=access)
    broker.handler("readings", "#")(print)
    async with broker:
        lamp, guest, silent = [await dial(broker.port) for _ in range(3)]
        await lamp.connect(b"lamp", user=b"alice", password=b"pw")
        await guest.connect(b"guest", clean=True)
        clients = broker.clients()
        assert await asyncio.to_thread(broker.clients) == clients
        assert {name: (one.user, one.is_persistent) for name, one in clients.items()} == {
            "lamp": ("alice", True),
            "guest": (None, False),
        }
        assert clients["lamp"].address.startswith("127.0.0.1:")
        assert abs(datetime.now(UTC) - clients["lamp"].since) < timedelta(minutes=5)
        lamp.abort()
        await until(lambda: list(broker.clients()) == ["guest"])
        guest.abort()
        silent.abort()
    with pytest.raises(RuntimeError, match="not running"):
        broker.clients()


def test_retained_returns_what_a_new_subscription_would_receive():
    with BackgroundBroker() as broker:
        for topic in ("rooms/b/state", "rooms/a/state", "rooms/c/state", "rooms/a/name"):
            broker.publish(topic, topic[6], retain=True)
        broker.publish("rooms/c/state", b"", retain=True)
        broker.publish("rooms/d/state", "not retained")
        broker.restart()
        assert list(broker.retained("rooms/+/state").items()) == [
            ("rooms/a/state", b"a"),
            ("rooms/b/state", b"b"),
        ]
        assert broker.retained("rooms/a/name") == {"rooms/a/name": b"a"}
        assert broker.retained("rooms") == broker.clients() == {}
        broker.publish("rooms/a/name", "expires", retain=True, expiry=0.01)
        wait_until(lambda: not broker.retained("+/+/name"))
        for invalid in ("", "a/#/b", "$share/group/#"):
            with pytest.raises(ValueError, match="not a valid topic filter"):
                broker.retained(invalid)
        with pytest.raises(TypeError, match="must be a str"):
            broker.retained(None)
