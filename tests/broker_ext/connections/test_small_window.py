"""An MQTT 3 client that keeps hanging up at one message gets a small window for a minute."""

import pytest

from broker_ext.wire import Connack, Connect, Puback
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

COMMANDS = [b"%d" % number for number in range(250)]


async def queue_commands(broker, topic_filter=b"cmd", qos=1):
    await broker.offline_session(b"valve", (topic_filter, qos))
    await (await broker.connect(b"backend", clean=True)).deliver(b"cmd", *COMMANDS, qos=qos)


async def exactly(client, count):
    """Return the next messages, unacknowledged, and assert that no further message follows."""
    messages = await client.publishes(count, ack=False)
    await client.broker.settled()
    await client.quiet()
    return messages


async def hang_up_at(broker, *windows, **options):
    for window in windows:
        valve = await broker.connect(b"valve", **options)
        await exactly(valve, window)
        await valve.cut()


@pytest.mark.main_path
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("topic_filter", [b"cmd", b"$share/valves/cmd"])
async def test_the_fourth_connection_gets_the_backlog_in_small_windows(broker, topic_filter, qos):
    await queue_commands(broker, topic_filter, qos)
    await hang_up_at(broker, 100, 100, 100)
    valve = await broker.connect(b"valve")
    valve._packets.extend(await exactly(valve, 10))
    assert await valve.payloads(len(COMMANDS)) == COMMANDS


async def test_a_connection_that_is_taken_over_counts_for_its_successor(broker):
    await queue_commands(broker)
    for window in (100, 100, 100, 10):
        await exactly(await broker.connect(b"valve"), window)


@pytest.mark.parametrize("keep_alive", [0, 600])
@pytest.mark.parametrize("topic_filter", [b"cmd", b"$share/valves/cmd"])
async def test_a_batch_is_complete_after_a_minute(broker, topic_filter, keep_alive):
    await queue_commands(broker, topic_filter)
    await hang_up_at(broker, 100, 100, 100)
    backend = await broker.connect(b"valve", keep_alive=keep_alive)
    pass_time(broker, 59)
    batch = await exactly(backend, 10)
    pass_time(broker, 2)
    batch += await exactly(backend, 90)
    backend.send(*(Puback(one.packet_id) for one in batch))
    batch += await exactly(backend, 100)
    assert [one.payload for one in batch] == COMMANDS[:200]


async def test_a_client_that_also_hangs_up_at_the_small_window_gets_the_whole_window_again(broker):
    await queue_commands(broker)
    await hang_up_at(broker, 100, 100, 100, 10, 100, 100, 100, 10)


async def test_an_acknowledgement_restores_the_window_of_the_next_connection(broker):
    await queue_commands(broker)
    await hang_up_at(broker, 100, 100, 100)
    valve = await broker.connect(b"valve")
    await valve.publishes(1)
    await valve.disconnect()
    await hang_up_at(broker, 100)


@pytest.mark.parametrize("topic_filter", [b"cmd", b"$share/loggers/cmd"])
async def test_a_clean_session_loses_nothing_to_the_small_window(broker, topic_filter):
    backend = await broker.connect(b"backend", clean=True)
    for window in (100, 100, 100, 10):
        logger = await broker.subscriber(b"logger", topic_filter, clean=True)
        await backend.deliver(b"cmd", *COMMANDS)
        received = await exactly(logger, window)
        if window == 100:
            await logger.cut()
    logger._packets.extend(received)
    assert await logger.payloads(len(COMMANDS)) == COMMANDS


async def test_a_clean_session_gets_its_retained_messages_in_small_windows(broker):
    backend = await broker.connect(b"backend", clean=True)
    for number in range(60):
        backend.publish(b"settings/%d" % number, b"on", retain=True)
        await backend.next(Puback)
    for _ in range(3):
        valve = await broker.subscriber(b"valve", b"settings/#", clean=True)
        await exactly(valve, 60)
        await valve.cut()
    valve = await broker.subscriber(b"valve", b"settings/#", clean=True)
    valve._packets.extend(await exactly(valve, 10))
    assert await valve.payloads(60) == [b"on"] * 60


async def test_a_client_that_hangs_up_at_few_messages_keeps_its_window(broker):
    await broker.offline_session(b"valve", b"cmd")
    backend = await broker.connect(b"backend", clean=True)
    await backend.deliver(b"cmd", *COMMANDS[:10])
    await hang_up_at(broker, 10, 10, 10)
    await backend.deliver(b"cmd", *COMMANDS[10:])
    await hang_up_at(broker, 100)


@pytest.mark.parametrize(
    ("attempts", "windows", "given_up"),
    [
        pytest.param(1, [100, 100, 100, 100], 3, id="one hang-up never narrows"),
        pytest.param(2, [100, 100, 10], 1, id="one dead letter instead of the whole backlog"),
        pytest.param(3, [100, 100, 10], 0, id="the small window comes early"),
        pytest.param(3, [100, 100, 10, 100], 0, id="a batch job keeps its last attempt"),
        pytest.param(5, [100, 100, 100, 10, 100, 100, 100], 1, id="poison is still given up"),
    ],
)
async def test_the_small_window_with_max_delivery_attempts(attempts, windows, given_up):
    async with running(max_delivery_attempts=attempts) as broker:
        await queue_commands(broker)
        await hang_up_at(broker, *windows[:-1])
        first, *_ = await exactly(await broker.connect(b"valve"), windows[-1])
        assert first.payload == COMMANDS[given_up]


async def test_a_device_that_wakes_only_to_publish_keeps_its_window(broker):
    await queue_commands(broker)
    for _ in range(5):
        valve = await broker.connect(b"valve")
        await exactly(valve, 100)
        await valve.disconnect()


@pytest.mark.parametrize(("version", "window"), [(5, 100), (4, 5)])
async def test_mqtt_5_and_a_smaller_max_inflight_keep_their_window(version, window):
    async with running(max_inflight=window) as broker:
        await queue_commands(broker)
        await hang_up_at(broker, *[window] * 4, version=version)


async def test_a_bridge_keeps_its_window(broker):
    await queue_commands(broker)
    await hang_up_at(broker, 100, 100, 100)
    bridge = await broker.dial()
    bridge.send(Connect(4, b"valve", False, is_bridge=True))
    await bridge.next(Connack)
    pass_time(broker, 61)
    await exactly(bridge, 20)


async def test_the_clients_own_bad_packets_do_not_narrow_its_window():
    async with running(max_packet_bytes=4096) as broker:
        await queue_commands(broker)
        for _ in range(4):
            valve = await broker.connect(b"valve")
            await exactly(valve, 100)
            valve.publish(b"pictures", bytes(5000))
            await until(lambda: b"valve" not in broker.core.registry.owners)
