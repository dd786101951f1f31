"""Turning passwords on locks nobody out, and an operator can give a session to a user."""

import pytest

from broker_ext.wire import Disconnect, Reason
from tests.support.mqtt import Hooks

NOT_AUTHORIZED = 5
ALICE = {"user": b"alice", "password": b"x"}
BOB = {"user": b"bob", "password": b"x"}


@pytest.fixture(autouse=True)
def names_need_a_password(monkeypatch):
    async def authenticate(_, connect):
        return connect.username if connect.password else b""

    monkeypatch.setattr(Hooks, "authenticate", authenticate)


async def is_refused(broker, **options):
    client = await broker.dial()
    return (await client.connect(b"dev", **options)).reason == NOT_AUTHORIZED


async def queue(broker):
    await (await broker.connect(clean=True)).deliver(b"t", b"queued")


async def assert_resumes(broker, **options):
    client = await broker.connect(b"dev", **options)
    assert client.connack.session_present
    assert await client.payloads(1) == [b"queued"]
    await client.disconnect()


@pytest.mark.promise("P14")
@pytest.mark.parametrize("is_connected", [False, True])
async def test_an_anonymous_session_passes_to_the_user_whose_name_it_sent(
    durable_broker, is_connected
):
    broker = durable_broker
    await broker.subscriber(b"dev", b"t", user=b"alice")
    await queue(broker)
    if not is_connected:
        await broker.restart()
    assert await is_refused(broker, **BOB)
    assert await is_refused(broker, clean=True, **BOB)
    await assert_resumes(broker, **ALICE)
    assert await is_refused(broker, user=b"alice")


async def test_a_session_that_sent_no_name_passes_to_the_first_user(broker):
    await broker.offline_session(b"dev", b"t")
    await queue(broker)
    await assert_resumes(broker, **BOB)
    assert await is_refused(broker, **ALICE)


@pytest.mark.parametrize("is_connected", [False, True])
async def test_an_operator_gives_a_session_to_another_user(durable_broker, is_connected):
    broker = durable_broker
    alice = await broker.subscriber(b"dev", b"t", version=5, **ALICE)
    await queue(broker)
    await alice.publishes(1, ack=False)
    if not is_connected:
        await alice.cut()
    assert await broker.core.assign(b"dev", b"bob")
    if is_connected:
        assert (await alice.next(Disconnect)).reason == Reason.ADMINISTRATIVE_ACTION
    await broker.crash_and_restart()
    assert await is_refused(broker, **ALICE)
    await assert_resumes(broker, **BOB)


async def test_only_persistent_sessions_can_be_assigned(broker):
    transient = await broker.connect(b"dev", clean=True)
    await broker.subscriber(b"member", b"$share/g/t")
    group = broker.core.groups.groups[b"$share/g/t"].record.client_id
    for client_id in (b"dev", b"unknown", group):
        assert not await broker.core.assign(client_id, b"bob")
    await transient.quiet()
