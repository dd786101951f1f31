"""``clients``, ``retained`` and ``kick``: what a program asks of its own broker."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from broker_ext import DurableBroker
from broker_ext.testing import BackgroundBroker
from broker_ext.wire import Connack, Connect, ConnectWill, Disconnect, Reason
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


async def in_the_loop(function, *arguments):
    return function(*arguments)


async def in_another_loop(function, *arguments):
    return await asyncio.to_thread(asyncio.run, in_the_loop(function, *arguments))


@pytest.mark.parametrize("call", [in_the_loop, asyncio.to_thread, in_another_loop])
async def test_kick_disconnects_a_client_publishes_its_will_and_keeps_its_session(tmp_path, call):
    broker, wills = DurableBroker(tmp_path, bind="127.0.0.1:0"), []
    broker.handler("wills", "gone")(wills.append)

    def kick(client_id):
        return broker.kick(client_id), list(broker.clients())

    async with broker:
        lamp, other, returned = [await dial(broker.port) for _ in range(3)]
        will = ConnectWill(b"gone", b"lamp", qos=1, retain=False)
        await lamp.connect(b"lamp", version=5, will=will, expiry=60)
        await other.connect(b"other")
        assert await call(kick, "lamp") == (True, ["other"])
        assert (await lamp.next(Disconnect)).reason == Reason.ADMINISTRATIVE_ACTION
        for not_connected in ("lamp", "unknown", "", "$inline/wills"):
            assert await call(kick, not_connected) == (False, ["other"])
        await until(lambda: [one.payload for one in wills] == [b"lamp"])
        assert (await returned.connect(b"lamp")).session_present
        with pytest.raises(TypeError, match="must be a str"):
            broker.plugin.kick(None)
        for client in (lamp, other, returned):
            client.abort()
    with pytest.raises(RuntimeError, match="not running"):
        broker.kick("lamp")


async def test_kick_refuses_a_login_that_is_being_checked(tmp_path):
    results = []

    async def check(_user, _password, client_id):
        if client_id == "lamp":  # the program revokes the device while the database answers
            results.append(broker.kick("lamp"))
        return True

    broker = DurableBroker(tmp_path, bind="127.0.0.1:0", login=check, on_unavailable="refuse")
    async with broker:
        lamp = await dial(broker.port)
        lamp.send(Connect(4, b"lamp", True, username=b"lamp", password=b"secret"))
        assert (await lamp.next(Connack)).reason
        await asyncio.sleep(0.05)
        assert (results, broker.clients()) == ([True], {})
        lamp.abort()


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_handler_can_kick_the_publisher_of_its_message(tmp_path, is_async):
    broker, results = DurableBroker(tmp_path, bind="127.0.0.1:0"), []

    def kick(message):
        results.append(broker.kick(message.payload.decode()))

    async def kick_in_loop(message):
        kick(message)

    broker.handler("alarms", "alarms")(kick_in_loop if is_async else kick)
    async with broker:
        lamp = await dial(broker.port)
        await lamp.connect(b"lamp")
        lamp.publish(b"alarms", b"lamp", qos=1)
        await until(lambda: results)
        assert (results, broker.clients()) == ([True], {})
        lamp.abort()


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
