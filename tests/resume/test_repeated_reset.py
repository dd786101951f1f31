"""An MQTT 5 client that has subscribed again gets a repeated reset with Session Present 1.

autopaho and Paho C discard their publishes in flight at each Session Present 0.
"""

from types import SimpleNamespace

import pytest

from broker_ext.admin.sessions import session
from broker_ext.client import Outcome, session_status
from broker_ext.sessions import plugin_subscriptions
from broker_ext.sessions.connack import IS_BRIDGE, REPORT_BYTES_MIN, REPORTS_MAX, UNANSWERED_MAX
from broker_ext.sessions.peer import Grant
from broker_ext.wire import Properties, Property, Puback, Pubcomp, Publish, Pubrec, Pubrel
from tests.broker_ext.shards.in_process import sharded
from tests.support.mqtt import running

REPORT = {b"resume": b"410 deleted"}
REPEATED = REPORT | {b"reset": b"repeated"}


@pytest.fixture
async def broker():
    """A broker on which the session of the client "meter" was deleted."""
    async with running() as broker:
        await broker.offline_session(b"meter", b"cmd")
        assert await broker.core.forget(b"meter")
        yield broker


def told(client):
    pairs = client.connack.properties.all(Property.USER_PROPERTY)
    return client.connack.session_present, dict(pairs)


def status_of(client):
    is_present, pairs = told(client)
    texts = [(name.decode(), value.decode()) for name, value in pairs.items()]
    flags = SimpleNamespace(session_present=is_present)
    return session_status(flags, SimpleNamespace(UserProperty=texts))


async def subscribe_again(broker):
    meter = await broker.subscriber(b"meter", b"cmd", version=5)
    assert told(meter) == (False, REPORT)
    return meter


@pytest.mark.parametrize("end", ["cut", "takeover", "restart", "crash"])
async def test_the_code_is_repeated_with_session_present_1(broker, end):
    meter = await subscribe_again(broker)
    if end == "cut":
        await meter.cut()
    elif end != "takeover":
        await (broker.restart if end == "restart" else broker.crash_and_restart)()
    meter = await broker.connect(b"meter", version=5)
    assert told(meter) == (True, REPEATED)
    status = status_of(meter)
    assert (status.outcome, status.code, status.is_complete) == (Outcome.RESET, 410, False)


async def test_the_repetition_ends(broker):
    await (await subscribe_again(broker)).cut()
    for _ in range(REPORTS_MAX - 1):
        meter = await broker.connect(b"meter", version=5)
        assert told(meter) == (True, REPEATED)
        await meter.deliver(b"readings", b"1")
        await meter.cut()
    assert told(await broker.connect(b"meter", version=5)) == (True, {})


async def test_a_reading_in_flight_arrives_once(broker):
    backend = await broker.subscriber(b"backend", b"readings")
    meter = await subscribe_again(broker)
    meter.send(Publish(2 << 1, b"readings", 7, b"1"))
    await meter.next(Pubrec)
    await meter.cut()
    meter = await broker.connect(b"meter", version=5)
    meter.send(Publish(8 | 2 << 1, b"readings", 7, b"1"), Pubrel(7))
    await meter.next(Pubrec)
    await meter.next(Pubcomp)
    assert await backend.payloads(1) == [b"1"]
    await backend.quiet()


@pytest.mark.promise("P5")
@pytest.mark.parametrize(("flags", "payload"), [(8, b"1"), (0, b"1"), (0, b"new")])
async def test_packet_ids_outlast_the_end_of_the_report(broker, flags, payload):
    """The meter acknowledges a command before it resends its reading, or reuses the packet id."""
    backend = await broker.subscriber(b"backend", b"readings")
    meter = await subscribe_again(broker)
    meter.send(Publish(2 << 1, b"readings", 7, b"1"))
    await meter.next(Pubrec)
    await meter.cut()
    assert await backend.payloads(1) == [b"1"]
    backend.send(Publish(1 << 1, b"cmd", 1, b"open"))
    await backend.next(Puback)
    meter = await broker.connect(b"meter", version=5)
    assert await meter.payloads(1) == [b"open"]
    meter.send(Publish(flags | 2 << 1, b"readings", 7, payload))
    await meter.next(Pubrec)
    if payload == b"new":
        assert await backend.payloads(1) == [payload]
    await backend.quiet()


async def test_a_short_report_still_says_that_it_is_a_reset(broker):
    await (await subscribe_again(broker)).cut()
    for _ in range(UNANSWERED_MAX + 1):
        meter = await broker.connect(b"meter", version=5)
        await meter.cut()
    assert meter.connack.properties.get(Property.REASON_STRING) is None
    assert told(meter) == (True, REPEATED)


async def test_a_client_that_has_only_published_gets_session_present_0(broker):
    meter = await broker.connect(b"meter", version=5)
    await meter.deliver(b"readings", b"1")
    await meter.cut()
    assert told(await broker.connect(b"meter", version=5)) == (False, REPORT)


async def test_the_subscription_of_a_plugin_does_not_hide_the_reset(broker):
    grant = Grant(b"news", 1, 0)
    assert await plugin_subscriptions.subscribe(broker.core.registry, b"meter", grant) == 1
    assert told(await broker.connect(b"meter", version=5)) == (False, REPORT)


@pytest.mark.parametrize(
    ("pair", "is_present"),
    [
        ((Property.USER_PROPERTY, IS_BRIDGE), False),
        ((Property.MAXIMUM_PACKET_SIZE, 32), False),
        ((Property.MAXIMUM_PACKET_SIZE, REPORT_BYTES_MIN), True),
    ],
    ids=["bridge", "no room for the code", "room for the code"],
)
async def test_session_present_1_never_hides_the_reset(broker, pair, is_present):
    await (await subscribe_again(broker)).cut()
    meter = await broker.connect(b"meter", version=5, properties=Properties((pair,)))
    assert meter.connack.session_present == is_present
    assert not status_of(meter).is_complete


@pytest.mark.parametrize(("version", "report"), [(4, "Session Present 0"), (5, "410")])
async def test_the_forecast_agrees_with_the_connack(broker, version, report):
    await (await broker.subscriber(b"meter", b"cmd", version=version)).cut()
    await broker.settled()
    forecast = (await session(broker.core, client_id="meter"))["now"]
    assert forecast["text"].startswith(f"is kept, but the client gets {report} again")
    connack = (await broker.connect(b"meter", version=version)).connack
    assert forecast["session_present"] == connack.session_present == (version == 5)


@pytest.mark.thorough
async def test_a_shard_repeats_the_code_in_the_same_way(tmp_path):
    async with sharded(tmp_path) as shards:
        name = await shards.offline_session(1, b"cmd")
        assert await shards[1].core.forget(name)
        await (await shards.subscriber(name, b"cmd", version=5)).cut()
        assert told(await shards.connect(name, version=5)) == (True, REPEATED)
