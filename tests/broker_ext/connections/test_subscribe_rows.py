"""A long row of SUBSCRIBE packets shares its commits, and each packet keeps its own answer (P8)."""

import asyncio

import pytest

from broker_ext.connections.subscribe import ROW_TAIL
from broker_ext.sessions.subscriptions import FILTERS_AT_ONCE
from broker_ext.wire import (
    Properties,
    Property,
    Puback,
    Publish,
    Reason,
    Suback,
    Subscribe,
    SubscribeFilter,
    Unsuback,
    Unsubscribe,
)
from storage import api
from storage.api.errors import StoreFull
from tests.support import amqtt_broker
from tests.support.mqtt import publisher, running

pytestmark = pytest.mark.promise("P8")

FIRST = b"first"
GRANTED = b"\x01"
TAIL = [1] * ROW_TAIL
"""The commits of the last packets of a row."""


def topics(count):
    return [b"t/%d" % number for number in range(count)]


def subscribing(packet_id, *filters, qos=1, properties=None):
    return Subscribe(packet_id, tuple(SubscribeFilter(one, qos) for one in filters), properties)


def row_of(filters):
    return [subscribing(number, one) for number, one in enumerate(filters, 1)]


async def queue(client, packets):
    """Let all packets wait in the inbox behind another SUBSCRIBE, however the socket is read.

    Returns the gate at which the commit of the next change waits.
    """
    store = client.broker.store
    await client.broker.settled()
    first = store.hang_submit()
    client.send(subscribing(0xFFFF, FIRST))
    await first.reached.wait()
    client.send(*packets)
    await client.quiet()
    following = store.hang_submit()
    first.release()
    assert (await client.next(Suback)).packet_id == 0xFFFF
    await following.reached.wait()
    return following


async def answers(client, packets):
    """Send SUBSCRIBE packets in a row, and return the codes of each SUBACK."""
    (await queue(client, packets)).release()
    subacks = [await client.next(Suback) for _ in packets]
    assert [one.packet_id for one in subacks] == [one.packet_id for one in packets]
    return [one.reasons for one in subacks]


def commits(store):
    """Return the number of filters in each commit that has saved subscriptions, except FIRST."""
    saved = (
        [one.filter for op in batch.ops if type(op) is api.Subscribe for one in op.subscriptions]
        for batch in store.applied
    )
    return [len(filters) for filters in saved if filters not in ([], [FIRST])]


async def stored(broker):
    return {one.filter for one in (await broker.snapshot(b"c")).subscriptions} - {FIRST}


async def retain(broker, names):
    source = await publisher(broker)
    for name in names:
        source.publish(name, b"state", retain=True)
        await source.next(Puback)


async def until_suback(client, packet_id):
    """Return the topics of the messages before a SUBACK, and acknowledge those messages."""
    received = []
    while type(packet := await client.any()) is Publish or packet.packet_id != packet_id:
        if type(packet) is Publish:
            received.append(packet.topic)
            client.send(Puback(packet.packet_id))
    return received


# ----------------------------------------------------------------- which packets share a commit


@pytest.mark.parametrize("version", [4, 5])
async def test_all_packets_of_a_long_row_but_its_tail_share_a_commit(broker, version):
    client = await broker.connect(b"c", version=version)
    assert await answers(client, row_of(topics(100))) == [GRANTED] * 100
    assert commits(broker.store) == [100 - ROW_TAIL, *TAIL]
    assert await stored(broker) == set(topics(100))


async def test_a_row_with_retained_messages_shares_commits_at_each_reconnect(broker):
    await retain(broker, topics(300))
    for _ in range(2):
        client = await broker.connect(b"c")
        before = broker.core.committer.batches
        client.send(*row_of(topics(300)))
        received = await until_suback(client, 300)
        received += [one.topic for one in await client.publishes(300 - len(received))]
        assert received == topics(300)
        assert broker.core.committer.batches - before < 100
        await client.disconnect()


@pytest.mark.parametrize(("count", "first"), [(10, 1), (32, 1), (33, 2)])
async def test_a_short_row_is_saved_one_by_one(broker, count, first):
    await answers(await broker.connect(b"c"), row_of(topics(count)))
    assert commits(broker.store) == [first] + [1] * (count - first)


async def test_other_packets_do_not_make_a_short_row_long(broker):
    client = await broker.connect(b"c")
    (await queue(client, [*row_of(topics(10)), *[Publish(0, b"x", 0, b"")] * 40])).release()
    await until_suback(client, 10)
    assert commits(broker.store) == [1] * 10


async def test_another_packet_ends_the_row_and_keeps_its_place(broker):
    client, row = await broker.connect(b"c"), row_of(topics(80))
    (await queue(client, [*row[:40], Unsubscribe(99, (b"t/0", b"t/40")), *row[40:]])).release()
    kinds = [type(await client.any()) for _ in range(81)]
    assert kinds == [Suback] * 40 + [Unsuback] + [Suback] * 40
    assert commits(broker.store) == [40 - ROW_TAIL, *TAIL] * 2
    assert await stored(broker) == set(topics(80)) - {b"t/0"}


@pytest.mark.parametrize(
    ("window", "each", "first_commits"),
    [(10, 1, [10, 10]), (10, 3, [9, 9]), (2, 3, [3, 3]), (1000, 10, [FILTERS_AT_ONCE - 6, 250])],
)
async def test_a_change_has_no_more_filters_than_the_window_or_one_step(
    window, each, first_commits
):
    async with running(max_inflight=1000) as broker:
        limit = Properties(((Property.RECEIVE_MAXIMUM, window),))
        client = await broker.connect(b"c", version=5, properties=limit)
        names = topics(90 * each)
        row = [subscribing(n + 1, *names[n * each : (n + 1) * each]) for n in range(90)]
        assert await answers(client, row) == [GRANTED * each] * 90
        assert commits(broker.store)[:2] == first_commits


@pytest.mark.parametrize(
    "packet",
    [
        subscribing(99, b"$share/g/jobs"),
        subscribing(99, b"x", properties=Properties(((Property.USER_PROPERTY, (b"a", b"b")),))),
    ],
    ids=["shared subscription", "user property"],
)
async def test_a_special_packet_is_saved_alone(broker, packet):
    client, row = await broker.connect(b"c", version=5), row_of(topics(50))
    assert await answers(client, [*row[:10], packet, *row[10:]]) == [GRANTED] * 51
    assert commits(broker.store)[0] == 10
    assert commits(broker.store)[-ROW_TAIL - 2 :] == [1, 40 - ROW_TAIL, *TAIL]


@pytest.mark.parametrize("at", [0, 10])
async def test_a_start_position_refuses_only_its_own_packet(broker, at):
    client, row = await broker.connect(b"c", version=5), row_of(topics(50))
    position = Properties(((Property.USER_PROPERTY, (b"previous-count", b"1")),))
    row[at] = row[at]._replace(properties=position)
    expected = [GRANTED] * 50
    expected[at] = bytes([Reason.IMPLEMENTATION_SPECIFIC_ERROR])
    assert await answers(client, row) == expected


async def test_a_repeated_filter_begins_a_new_change_and_gets_its_retained_message_again(broker):
    await retain(broker, [b"t/3"])
    client, names = await broker.connect(b"c"), topics(50)
    (await queue(client, row_of([*names[:10], b"t/3", *names[10:]]))).release()
    assert await until_suback(client, 51) == [b"t/3", b"t/3"]
    assert commits(broker.store) == [10, 41 - ROW_TAIL, *TAIL]


async def test_with_a_topic_plugin_no_suback_waits_for_a_later_filter(broker):
    broker.slow = True
    broker.slow_filters[b"t/1"] = answer = asyncio.Event()
    client = await broker.connect(b"c")
    (await queue(client, row_of(topics(40)))).release()
    assert (await client.next(Suback)).packet_id == 1
    answer.set()
    await until_suback(client, 40)
    assert commits(broker.store) == [1] * 40


async def test_a_clean_session_gets_each_retained_message_behind_its_own_suback(broker):
    """A clean session saves nothing, so its packets gain nothing from being one change."""
    await retain(broker, topics(40))
    user_property = Properties(((Property.USER_PROPERTY, (b"a", b"b")),))
    client = await broker.connect(b"c", clean=True, version=5)
    client.send(subscribing(99, FIRST, properties=user_property), *row_of(topics(40)))  # queues
    assert (await client.next(Suback)).packet_id == 99
    assert [type(await client.any()) for _ in range(4)] == [Suback, Publish] * 2


@pytest.mark.parametrize(("filters", "each", "window"), [(10, 1, 2), (10, 3, 10), (40, 1, 10)])
async def test_a_device_that_sleeps_after_its_last_suback_has_most_settings(filters, each, window):
    """The device acknowledges while it waits, so each commit makes room for another window."""
    async with running() as broker:
        await retain(broker, [b"set/%d/%d" % (n, m) for n in range(filters) for m in range(each)])
        limit = Properties(((Property.RECEIVE_MAXIMUM, window),))
        device = await broker.connect(b"c", version=5, properties=limit)
        device.send(*row_of(b"set/%d/#" % number for number in range(filters)))
        assert len(await until_suback(device, filters)) >= 0.7 * filters * each


async def test_a_long_row_leaves_time_for_a_window_that_was_full_to_drain(broker):
    """The client acknowledges late, because it is busy with the SUBACKs of the shared commits."""
    await retain(broker, topics(300))
    client = await broker.connect(b"c")
    (await queue(client, row_of(topics(300)))).release()
    early = []
    while type(packet := await client.any()) is Publish or packet.packet_id < 250:
        if type(packet) is Publish:
            early.append(Puback(packet.packet_id))
    client.send(*early)
    assert len(early) + len(await until_suback(client, 300)) >= 290


# ------------------------------------------------------------------------- each packet's answer


async def test_each_packet_gets_its_own_codes(broker):
    client, row = await broker.connect(b"c", version=5), row_of(topics(40))
    row[3] = subscribing(4, b"a", b"forbidden", b"b/#/c", b"d", qos=2)
    row[4] = subscribing(5, b"e", qos=0)
    mixed = bytes([2, Reason.NOT_AUTHORIZED, Reason.TOPIC_FILTER_INVALID, 2])
    assert await answers(client, row) == [GRANTED] * 3 + [mixed, b"\0"] + [GRANTED] * 35
    assert commits(broker.store) == [41 - ROW_TAIL, *TAIL]


async def test_each_packet_keeps_its_subscription_identifier(broker):
    client, row = await broker.connect(b"c", version=5), row_of(topics(40))
    for at in range(0, 40, 2):
        identifier = Properties(((Property.SUBSCRIPTION_IDENTIFIER, 100 + at),))
        row[at] = row[at]._replace(properties=identifier)
    await answers(client, row)
    assert commits(broker.store) == [40 - ROW_TAIL, *TAIL]
    source = await publisher(broker)
    for at, name in enumerate(topics(40)):
        await source.deliver(name, b"")
        (message,) = await client.publishes(1)
        found = (message.properties or Properties(())).get(Property.SUBSCRIPTION_IDENTIFIER)
        assert found == (None if at % 2 else 100 + at)


async def test_a_limit_within_the_row_refuses_only_the_later_packets(caplog):
    async with running(max_subscriptions=21) as broker:  # FIRST counts, too
        codes = await answers(await broker.connect(b"c", version=5), row_of(topics(70)))
        assert codes == [GRANTED] * 20 + [bytes([Reason.QUOTA_EXCEEDED])] * 50
        assert commits(broker.store) == [20]
        assert await stored(broker) == set(topics(20))
        assert "may not subscribe to 't/20'" in caplog.text


@pytest.mark.parametrize("sees_packets", [False, True])
async def test_plugins_get_an_event_for_each_granted_filter(tmp_path, monkeypatch, sees_packets):
    recorder = amqtt_broker.Recorder
    for name in [] if sees_packets else list(vars(recorder)):
        if name.startswith(("on_mqtt_packet", "on_broker_message")):
            monkeypatch.delattr(recorder, name)
    async with amqtt_broker.running(tmp_path) as broker:
        client, names = await broker.connect(b"c"), topics(100)
        before = broker.core.committer.batches
        client.send(*row_of([*names[:50], b"in/#/valid", *names[50:]]))
        await until_suback(client, 101)
        assert (broker.core.committer.batches - before >= 100) == sees_packets
        await broker.recorder.wait_for("broker_client_subscribed", lambda e: e["topic"] == "t/99")
        events = broker.recorder.events
        subscribed = [one["topic"] for kind, one in events if kind == "broker_client_subscribed"]
        assert subscribed == [name.decode() for name in names]
        packets = [one["packet"] for kind, one in events if kind == "mqtt_packet_received"]
        assert len(packets) == (102 if sees_packets else 0)  # with the CONNECT


# --------------------------------------------------------------------------------------- faults


async def test_a_failed_commit_refuses_its_packets_together_and_undoes_no_earlier_change():
    async with running(max_inflight=20) as broker:
        client = await broker.connect(b"c")
        gate = await queue(client, row_of(topics(80)))
        await client.quiet()
        broker.store.fail_submit(StoreFull("no space"))
        gate.release()
        codes = [(await client.next(Suback)).reasons for _ in range(80)]
        assert codes[:40] == [GRANTED] * 20 + [b"\x80"] * 20  # the rest races with the retry
        granted = {name for name, code in zip(topics(80), codes, strict=True) if code == GRANTED}
        assert await stored(broker) == granted
        await (await publisher(broker)).deliver(b"t/20", b"for nobody")
        assert await broker.history() == []
        assert await client.subscribe(b"t/20") == GRANTED


async def test_a_takeover_keeps_the_change_that_is_being_saved_and_drops_the_rest():
    async with running(max_inflight=20) as broker:
        old = await broker.connect(b"c")
        peer = broker.session(b"c").peer
        gate = await queue(old, row_of(topics(60)))
        connecting = asyncio.create_task(broker.connect(b"c"))
        await broker.turns(lambda: peer.ended is not None)
        gate.release()
        new = await connecting
        await old.closed()
        assert not old._packets
        assert new.connack.session_present
        assert await stored(broker) == set(topics(20))
        source = await publisher(broker)
        for name in (b"t/20", b"t/19"):
            await source.deliver(name, name)
        assert await new.payloads(1) == [b"t/19"]


async def test_a_kill_after_the_last_suback_loses_no_subscription(durable_broker):
    broker = durable_broker
    await answers(await broker.connect(b"c"), row_of(topics(60)))
    assert max(commits(broker.store)) > 1
    await broker.crash_and_restart()
    source = await publisher(broker)
    for name in topics(60):
        await source.deliver(name, name)
    client = await broker.connect(b"c")
    assert client.connack.session_present
    assert await client.payloads(60) == topics(60)
