"""MQTT 5 enhanced authentication: AUTH exchanges with a method that a plugin provides."""

import asyncio

import pytest

from broker_ext.connections.authentication import Accepted, Challenge
from broker_ext.wire import Auth, Connack, Disconnect, Properties
from broker_ext.wire.properties import Property
from tests.support.mqtt import Broker, Client, running

METHOD = b"riddle"


class Riddle:
    """An authentication method that sends ``steps`` challenges, and accepts "friend" as alice."""

    def __init__(self, client_id: bytes, steps: int = 1) -> None:
        self.client_id = client_id
        self.steps = steps

    async def proceed(self, data: bytes | None) -> Challenge | Accepted | None:
        await asyncio.sleep(0)
        if data == b"bug":
            msg = "a bug of the plugin"
            raise RuntimeError(msg)
        if self.steps:
            self.steps -= 1
            return Challenge(b"who?")
        if data == b"friend":
            return Accepted(b"alice", b"welcome")
        return Accepted(b"mallory") if data == b"other" else None


def auth(data: bytes | None = None, method: bytes = METHOD) -> Properties:
    pairs = [(Property.AUTHENTICATION_METHOD, method)]
    if data is not None:
        pairs.append((Property.AUTHENTICATION_DATA, data))
    return Properties(tuple(pairs))


async def begin(broker: Broker, data: bytes | None = None, **options: bytes) -> Client:
    """A client that has sent its CONNECT."""
    broker.methods[METHOD] = Riddle
    client = await broker.dial()
    client.reads(5)
    client.client_id = b"dev"
    packet = client.connect_packet(b"dev", version=5, properties=auth(data, **options))
    client.send(packet)
    return client


async def accepted(broker: Broker) -> Client:
    client = await begin(broker)
    await client.next(Auth)
    client.send(Auth(0x18, auth(b"friend")))
    await client.next(Connack)
    return client


async def ended(client: Client, reason: int) -> None:
    assert (await client.next(Disconnect)).reason == reason
    await client.closed()


async def refused(client: Client, reason: int) -> None:
    assert (await client.next(Connack)).reason == reason
    await client.closed()


async def test_0x18_a_client_is_challenged_and_accepted(broker: Broker) -> None:
    client = await begin(broker)
    challenge = await client.next(Auth)
    assert challenge == Auth(0x18, auth(b"who?"))
    client.send(Auth(0x18, auth(b"friend")))
    connack = await client.next(Connack)
    assert connack.reason == 0
    assert connack.properties is not None
    assert connack.properties.get(Property.AUTHENTICATION_METHOD) == METHOD
    assert connack.properties.get(Property.AUTHENTICATION_DATA) == b"welcome"
    assert broker.core.registry.owners[b"dev"].user == b"alice"


async def test_0x87_a_wrong_response_is_refused(broker: Broker) -> None:
    client = await begin(broker)
    await client.next(Auth)
    client.send(Auth(0x18, auth(b"foe")))
    await refused(client, 0x87)
    assert b"dev" not in broker.core.registry.owners


async def test_0x8c_an_unknown_method_is_refused(broker: Broker) -> None:
    await refused(await begin(broker, method=b"unknown"), 0x8C)


@pytest.mark.parametrize(
    "wrong",
    [
        Auth(0x18, auth(b"friend", method=b"other")),
        Auth(0x19, auth(b"friend")),
        Auth(0, None),
    ],
)
async def test_0x82_an_auth_with_the_wrong_method_or_reason_is_refused(
    broker: Broker, wrong: Auth
) -> None:
    client = await begin(broker)
    await client.next(Auth)
    client.send(wrong)
    await refused(client, 0x82)


async def test_0x82_a_publish_during_the_exchange_is_refused(broker: Broker) -> None:
    client = await begin(broker)
    await client.next(Auth)
    client.publish(b"t", b"1")
    await refused(client, 0x82)
    assert broker.core.metrics.published == 0


async def test_a_disconnect_during_the_exchange_leaves_no_session(broker: Broker) -> None:
    client = await begin(broker)
    await client.next(Auth)
    await client.disconnect()
    client = await begin(broker)
    await client.next(Auth)
    await client.cut()
    assert not broker.core.registry.owners


async def test_an_unanswered_challenge_is_refused_after_the_connect_timeout() -> None:
    async with running(connect_timeout_s=0.5) as broker:
        client = await begin(broker)
        await client.next(Auth)
        await refused(client, 0x87)


async def test_an_exception_in_the_method_refuses_the_connect(broker: Broker) -> None:
    await refused(await begin(broker, b"bug"), 0x88)


async def test_messages_flow_during_re_authentication(broker: Broker) -> None:
    client = await accepted(broker)
    await client.subscribe(b"t")
    publisher = await broker.connect(b"pub")
    for _ in range(2):
        client.send(Auth(0x19, auth()))
        await client.next(Auth)
        await publisher.deliver(b"t", b"1")
        assert await client.payloads(1) == [b"1"]
        client.send(Auth(0x18, auth(b"friend")))
        assert await client.next(Auth) == Auth(0, auth(b"welcome"))
    await client.quiet()


@pytest.mark.parametrize("data", [b"foe", b"other", b"bug"])
async def test_0x87_a_failed_re_authentication_disconnects(broker: Broker, data: bytes) -> None:
    client = await accepted(broker)
    client.send(Auth(0x19, auth()))
    await client.next(Auth)
    client.send(Auth(0x18, auth(data)))
    await ended(client, 0x87)


@pytest.mark.parametrize(
    "wrong", [Auth(0x19, auth(method=b"other")), Auth(0x18, auth(b"friend")), Auth(0x19, None)]
)
async def test_0x82_an_invalid_re_authentication_disconnects(broker: Broker, wrong: Auth) -> None:
    client = await accepted(broker)
    client.send(wrong)
    await ended(client, 0x82)


async def test_0x82_auth_without_a_method_in_connect_disconnects(broker: Broker) -> None:
    client = await broker.connect(version=5)
    client.send(Auth(0x19, auth()))
    await ended(client, 0x82)


async def test_0x9f_failed_logins_of_all_methods_share_one_rate_limit() -> None:
    async with running(max_failed_logins=2) as broker:
        client = await begin(broker)
        await client.next(Auth)
        client.send(Auth(0x18, auth(b"foe")))
        await refused(client, 0x87)
        for reason in (0x86, 0x9F, 0x9F):
            client = await broker.dial()
            assert (await client.connect(b"c", version=5, user=b"nobody")).reason == reason
        known = await broker.connect(b"d", user=b"alice", password=b"remembered")
        await known.quiet()
        broker.clock.advance(ms=30_000)
        client = await broker.dial()
        assert (await client.connect(b"c", version=5, user=b"nobody")).reason == 0x86
