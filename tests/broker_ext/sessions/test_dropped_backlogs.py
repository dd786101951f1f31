"""The warning about a backlog that an UNSUBSCRIBE, or the end of a group, drops."""

import logging
import re

import pytest

from broker_ext.admin.event_text import sentence
from broker_ext.history.losses import BACKLOG_AGE_MS, BACKLOG_MESSAGES
from broker_ext.wire import Properties, Property, Puback, Unsuback, Unsubscribe
from storage.api import NO_LOCAL
from tests.broker_ext.bridges.steps import OUT, bridged, connected
from tests.broker_ext.inline.programs import create, subscribe
from tests.support.mqtt import running

pytestmark = pytest.mark.thorough

PLAIN, GROUP = b"power/#", b"$share/g/power/#"
ONE_AT_A_TIME = {"version": 5, "properties": Properties(((Property.RECEIVE_MAXIMUM, 1),))}
WARNINGS = {
    PLAIN: "flow lost messages: UNSUBSCRIBE dropped N queued message(s) of 'power/#'.",
    GROUP: "$share/g/power/#: the end of the group may have dropped its backlog.",
}
OF_SEVERAL = WARNINGS[PLAIN].replace(" of ", ", including some of ")

each_kind = pytest.mark.parametrize("name", [PLAIN, GROUP])


async def warnings(broker):
    await broker.settled()
    texts = [sentence(event) for event in broker.core.events.after(kind="skipped")]
    return [re.sub(r"\d+", "N", one) for one in texts]


def logged(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno == logging.WARNING]


async def publish(broker, count, topic=b"power/hall", qos=1):
    for _ in range(count):
        broker.core.router.publish(topic, bytes(200), qos)
    await broker.settled()


async def with_full_window(broker, *filters, **options):
    flow = await broker.subscriber(b"flow", *filters, **ONE_AT_A_TIME, **options)
    await publish(broker, 1)
    await flow.publishes(1, ack=False)
    return flow


@pytest.mark.main_path
@each_kind
@pytest.mark.parametrize(("count", "age_ms"), [(BACKLOG_MESSAGES, 0), (1, BACKLOG_AGE_MS)])
async def test_a_large_or_old_backlog_is_logged_once(broker, caplog, name, count, age_ms):
    flow = await with_full_window(broker, name)
    await publish(broker, count)
    broker.clock.advance(ms=age_ms)
    await flow.unsubscribe(name)
    await flow.disconnect()
    assert await warnings(broker) == [WARNINGS[name]]
    (line,) = logged(caplog)
    assert name.decode() in line


@each_kind
async def test_a_backlog_from_before_a_restart_is_logged_without_a_scan(broker, name):
    await broker.offline_session(b"flow", name)
    await publish(broker, 1500)
    await broker.restart()
    flow = await broker.connect(b"flow", **ONE_AT_A_TIME)
    await flow.publishes(1, ack=False)
    reads = broker.core.committer.reads
    await flow.unsubscribe(name)
    assert await warnings(broker) == [WARNINGS[name]]
    assert broker.core.committer.reads - reads <= 1


async def test_the_warning_names_the_filter_with_the_backlog_after_a_restart(broker):
    await broker.offline_session(b"flow", b"idle", PLAIN, b"quiet")
    await publish(broker, 1500)
    await broker.restart()
    flow = await broker.connect(b"flow", **ONE_AT_A_TIME)
    await flow.publishes(1, ack=False)
    await flow.unsubscribe(b"idle", PLAIN, b"quiet")
    assert await warnings(broker) == [OF_SEVERAL]


@pytest.mark.parametrize("queued", [0, 1])
async def test_after_a_restart_only_the_end_of_a_group_with_a_backlog_is_logged(broker, queued):
    await broker.offline_session(b"archive", b"other")
    await broker.offline_session(b"flow", GROUP)
    await publish(broker, queued)
    await publish(broker, 5, b"other")
    await broker.restart()
    await broker.connect(b"flow", clean=True)
    assert await warnings(broker) == [WARNINGS[GROUP]] * queued


@pytest.mark.main_path
async def test_a_filter_that_the_embedding_program_removes_is_logged_once(broker, caplog):
    await create(broker, ["power/#"])
    await publish(broker, 5 * BACKLOG_MESSAGES)
    async with subscribe(broker, ["other"]):
        assert await warnings(broker) == []
    (line,) = logged(caplog)
    assert "no longer has the filters ['power/#']" in line


@pytest.mark.main_path
async def test_a_pattern_that_is_removed_from_a_bridge_is_logged_once(broker, caplog):
    async with running(bridges=bridged(broker.port, OUT | {"pattern": "power/#"})) as edge:
        await connected(edge)
        await edge.restart(bridges=())
        await publish(edge, 5 * BACKLOG_MESSAGES)
        caplog.clear()
        await edge.restart(bridges=bridged(broker.port, OUT))
        await connected(edge)
        assert await warnings(edge) == []
        replaced, line = logged(caplog)
        assert "check them for a typing mistake" in replaced
        assert f"parks {5 * BACKLOG_MESSAGES} outbound message(s) of ['power/#']" in line


@pytest.mark.main_path
async def test_qos_0_that_is_queued_for_another_session_is_no_backlog_of_a_group(broker):
    await broker.restart(queue_qos0=True)
    await broker.offline_session(b"archive", PLAIN)
    await broker.offline_session(b"flow", GROUP)
    await publish(broker, 1)
    await publish(broker, BACKLOG_MESSAGES, qos=0)
    assert len(await broker.history()) > BACKLOG_MESSAGES
    await broker.connect(b"flow", clean=True)
    assert await warnings(broker) == []


@each_kind
async def test_live_traffic_is_no_backlog_even_beside_busy_topics(broker, name):
    await broker.offline_session(b"archive", b"other")
    flow = await with_full_window(broker, name)
    await publish(broker, 1)
    await publish(broker, BACKLOG_MESSAGES, b"other")
    await publish(broker, BACKLOG_MESSAGES - 2)
    broker.clock.advance(ms=BACKLOG_AGE_MS - 1)
    await flow.unsubscribe(name)
    assert await warnings(broker) == []


async def test_messages_that_wait_for_a_slow_commit_are_no_backlog(broker):
    flow = await with_full_window(broker, PLAIN)
    commit = broker.store.hang_submit()
    for _ in range(BACKLOG_MESSAGES):
        broker.core.router.publish(b"power/hall", b"", 1)
    await commit.reached.wait()
    broker.clock.advance(ms=BACKLOG_AGE_MS)
    flow.send(Unsubscribe(9, (PLAIN,)))
    await broker.turns(lambda: broker.session(b"flow").subscriber.cursor.is_paused)
    commit.release()
    await flow.next(Unsuback)
    assert await warnings(broker) == []


@each_kind
@pytest.mark.main_path
async def test_a_clean_session_is_not_logged(broker, name):
    flow = await with_full_window(broker, name, clean=True)
    await publish(broker, BACKLOG_MESSAGES)
    await flow.unsubscribe(name)
    assert await warnings(broker) == []


async def test_a_covered_filter_is_not_logged_and_one_packet_causes_one_warning(broker):
    flow = await with_full_window(broker, PLAIN, b"power/+", b"power/hall")
    await publish(broker, BACKLOG_MESSAGES)
    await flow.unsubscribe(b"power/hall")
    assert await warnings(broker) == []
    await flow.unsubscribe(PLAIN, b"power/+")
    assert await warnings(broker) == [OF_SEVERAL]


async def test_neither_a_later_filter_nor_qos_0_keeps_a_backlog(broker):
    flow = await with_full_window(broker, PLAIN, (b"power/hall", 0))
    await publish(broker, BACKLOG_MESSAGES)
    await flow.subscribe(b"power/+")
    await flow.unsubscribe(PLAIN)
    assert await warnings(broker) == [WARNINGS[PLAIN]]


async def test_own_messages_under_no_local_are_no_backlog(broker):
    flow = await with_full_window(broker, (PLAIN, 1 | NO_LOCAL), b"other")
    await broker.offline_session(b"archive", PLAIN)
    await publish(broker, 1, b"other")
    await flow.deliver(b"power/hall", b"own")
    broker.clock.advance(ms=BACKLOG_AGE_MS)
    await flow.unsubscribe(PLAIN)
    assert await warnings(broker) == []


async def test_a_group_is_logged_only_when_its_last_member_leaves(broker):
    await broker.offline_session(b"other", GROUP)
    flow = await with_full_window(broker, GROUP)
    await publish(broker, BACKLOG_MESSAGES)
    await flow.unsubscribe(GROUP)
    assert await warnings(broker) == []
    await broker.connect(b"other", clean=True)
    assert await warnings(broker) == [WARNINGS[GROUP]]


async def test_messages_that_a_member_has_returned_are_a_backlog(broker):
    flow = await with_full_window(broker, GROUP)
    await flow.cut()
    broker.clock.advance(ms=BACKLOG_AGE_MS)
    await broker.connect(b"flow", clean=True)
    assert await warnings(broker) == [WARNINGS[GROUP]]


@pytest.mark.parametrize("acknowledges", [False, True])
async def test_a_backlog_in_flight_is_logged_if_the_last_member_abandons_it(broker, acknowledges):
    flow = await broker.subscriber(b"flow", GROUP)
    await publish(broker, 5)
    window = await flow.publishes(5, ack=False)
    broker.clock.advance(ms=BACKLOG_AGE_MS)
    await flow.unsubscribe(GROUP)
    if acknowledges:
        flow.send(*(Puback(one.packet_id) for one in window))
    await flow.disconnect()
    assert await warnings(broker) == ([] if acknowledges else [WARNINGS[GROUP]])


@each_kind
async def test_the_next_backlog_is_logged_again(broker, name):
    flow = await with_full_window(broker, name)
    for _ in range(2):
        await flow.subscribe(name)
        await publish(broker, BACKLOG_MESSAGES)
        await flow.unsubscribe(name)
    assert await warnings(broker) == [WARNINGS[name]] * 2


async def test_a_client_may_close_right_after_unsubscribing_from_covered_filters(broker):
    flow = await with_full_window(broker, PLAIN, b"power/+", b"+/hall", b"#")
    await publish(broker, BACKLOG_MESSAGES)
    flow.send(Unsubscribe(9, (PLAIN, b"power/+", b"+/hall")))
    await flow.close()
    await flow.gone()
    assert [one.filter for one in (await broker.snapshot(b"flow")).subscriptions] == [b"#"]
