"""``expire_in_flight``: an expired QoS 1 message is not resent on the next connection."""

import pytest

from broker_ext.config.settings import read_settings
from broker_ext.history.record import Record
from broker_ext.wire import Properties, Property, Puback
from tests.broker_ext.events.backend import OPTIONS, heard, listen, send
from tests.support.mqtt import running

pytestmark = pytest.mark.promise("P6")

OWN, SHARED = b"cmd/#", b"$share/lockers/cmd/#"


@pytest.mark.parametrize("topic_filter", [OWN, SHARED])
@pytest.mark.parametrize(
    ("is_on", "qos", "offline_s", "is_resent"),
    [(True, 1, 10, False), (True, 1, 9, True), (True, 2, 10, True), (False, 1, 10, True)],
)
async def test_only_an_expired_qos_1_message_is_not_resent(
    topic_filter, is_on, qos, offline_s, is_resent
):
    filters = read_settings({"filters": {"cmd/brief": {"expire_after": 10}}}).filters
    async with running(expire_in_flight=is_on, filters=filters) as broker:
        locker = await broker.subscriber(b"locker", (topic_filter, qos))
        backend = await broker.connect(b"backend")
        await backend.deliver(b"cmd/brief", b"open", qos=qos)
        await backend.deliver(b"cmd/lasting", b"last", qos=qos)
        sent = await locker.publishes(2, ack=False)
        await locker.cut()
        broker.clock.advance(ms=offline_s * 1000)
        expected = [(one.payload, one.packet_id, True) for one in sent[0 if is_resent else 1 :]]
        locker = await broker.connect(b"locker")
        resent = await locker.publishes(len(expected))
        assert [(one.payload, one.packet_id, one.dup) for one in resent] == expected
        assert locker.connack.session_present
        await locker.quiet()


@pytest.mark.parametrize("topic_filter", [OWN, SHARED])
@pytest.mark.parametrize("outage", ["cut", "checkpoint", "takeover", "restart", "crash"])
async def test_a_late_puback_settles_nothing_and_the_receipt_says_in_flight(topic_filter, outage):
    async with running(**OPTIONS) as broker:
        await listen(broker)
        locker = await broker.subscriber(b"locker", topic_filter)
        await send(broker, b"cmd/1", b"open", expiry=10)
        (dropped,) = await locker.publishes(1, ack=False)
        if outage == "restart":
            await broker.restart()
        elif outage == "crash":
            await broker.crash_and_restart()
        elif outage != "takeover":
            await locker.cut()
        broker.clock.advance(ms=10_000)
        if outage == "checkpoint":  # a group does not wait for the member's return
            broker.core.groups.checkpoint()

        locker = await broker.connect(b"locker")
        await locker.quiet()
        await send(broker, b"cmd/1", b"next")
        await locker.publishes(1, ack=False)
        locker.send(Puback(dropped.packet_id))
        await locker.quiet()
        await locker.cut()

        events = await heard(broker, "delivered", "dropped")
        outcomes = [(one["id"], one.get("reason"), one.get("in_flight")) for one in events]
        assert outcomes == [(b"open", "expired", True)]
        assert await (await broker.connect(b"locker")).payloads(1) == [b"next"]


async def test_a_client_that_leaves_at_its_connack_causes_the_receipt(monkeypatch):
    async with running(**OPTIONS) as broker:
        await listen(broker)
        locker = await broker.subscriber(b"locker", OWN)
        await send(broker, b"cmd/1", b"lasting", expiry=60)
        await send(broker, b"cmd/1", b"open", expiry=10)
        await locker.publishes(2, ack=False)
        await locker.cut()
        broker.clock.advance(ms=10_000)

        with monkeypatch.context() as patch:  # the client is gone before the sender's read ends
            patch.setattr(Record, "read", lambda *_: None)
            await (await broker.connect(b"locker")).disconnect()

        events = await heard(broker, "delivered", "dropped")
        outcomes = [(one["id"], one["reason"], one["in_flight"]) for one in events]
        assert outcomes == [(b"open", "expired", True)]
        locker = await broker.connect(b"locker")
        assert await locker.payloads(1) == [b"lasting"]
        await locker.quiet()


@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_an_expiry_of_0_reaches_only_online_subscribers(qos):
    async with running() as broker:
        await broker.offline_session(b"offline", OWN)
        online = [
            await broker.subscriber(b"%d-%d" % (n, clean), (name, 2), clean=clean)
            for n, (name, clean) in enumerate([(OWN, True), (OWN, False), (SHARED, True)])
        ]
        backend = await broker.connect(b"backend", version=5)
        now_or_never = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 0),))
        backend.publish(b"cmd/1", b"open", qos, retain=True, properties=now_or_never)
        for locker in online:
            assert await locker.payloads(1) == [b"open"]
        broker.clock.advance(ms=1000)
        await (await broker.connect(b"offline")).quiet()
        await (await broker.subscriber(b"new", OWN)).quiet()
