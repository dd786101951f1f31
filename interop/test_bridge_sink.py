"""The bridge sink against a real Mosquitto, with each limit that Mosquitto can set."""

from contextlib import asynccontextmanager

import pytest

from broker_ext.config.sinks import BridgeSettings
from interop.support.clients import client
from interop.support.mosquitto import mosquitto, needs_mosquitto, subscribe
from tests.broker_ext.sinks.steps import backlog, dead_letters, done, publish, sink
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, needs_mosquitto, pytest.mark.promise("P17")]

PAYLOADS = [b"%d" % n for n in range(300)]


@pytest.fixture(autouse=True)
def _setting(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("broker_ext.sinks.bridge.BACK_OFF_S", (0.01, 0.05))


@asynccontextmanager
async def bridged(conf, **options):
    """Yield a broker with a bridge to a Mosquitto, and the payloads that arrive there."""
    port, arrived = free_port(), []
    settings = BridgeSettings(name="alerts", filters=("#",), host="127.0.0.1", port=port, **options)
    with mosquitto(port, f"{conf}\n"), client(port) as reader:
        reader.on_message = lambda _c, _u, message: arrived.append(message.payload)
        subscribe(reader, "#")
        async with running(sinks=(settings,)) as broker:
            yield broker, arrived


@pytest.mark.parametrize(
    ("conf", "options"),
    [
        ("", {"version": 4, "qos": 1}),
        ("", {"version": 4, "qos": 2}),
        ("", {"version": 4, "qos": 2, "inflight": 20}),
        ("", {"qos": 2}),
        ("max_inflight_messages 1", {"version": 4, "qos": 1}),
        ("max_inflight_messages 1", {"version": 4, "qos": 2}),
        ("max_inflight_messages 3", {"qos": 2}),
        ("retain_available false", {}),
        ("max_qos 1", {"qos": 2}),
    ],
    ids=str,
)
async def test_everything_arrives_once_and_in_order(conf, options, caplog):
    async with bridged(conf, **options) as (broker, arrived):
        await publish(broker, *PAYLOADS, qos=2, retain=True)
        await done(broker, len(PAYLOADS))
        await until(lambda: PAYLOADS[-1] in arrived)
        assert arrived == PAYLOADS
    assert "sink_paused" not in caplog.text


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("conf", ["message_size_limit 100", "max_packet_size 100"])
async def test_an_oversized_message_is_a_dead_letter_and_the_next_arrives_once(conf, qos):
    async with bridged(conf, qos=qos) as (broker, arrived):
        await publish(broker, b"1", bytes(200), b"2", qos=2)
        (letter,) = await until(lambda: dead_letters(broker))
        await publish(broker, b"3", qos=2)
        await until(lambda: b"3" in arrived)
        assert arrived == [b"1", b"2", b"3"]
        assert letter.message.payload == bytes(200)


async def test_with_mqtt_311_an_oversized_packet_holds_up_no_other():
    async with bridged("max_packet_size 100", version=4) as (broker, arrived):
        await publish(broker, bytes(200), b"1", b"2")
        await until(lambda: b"2" in arrived and sink(broker).metrics.retried)
        assert arrived == [b"1", b"2"]


async def test_qos_2_arrives_once_over_connections_that_break():
    async with bridged("", qos=2) as (broker, arrived):
        bridge, writes = sink(broker).sender, []
        write = bridge._write

        def write_and_cut(data):
            write(data)
            writes.append(data)
            if len(writes) % 53 == 0:
                bridge._connection.channel.flush()
                bridge._connection._transport.abort()

        bridge._write = write_and_cut
        await publish(broker, *PAYLOADS, qos=2)
        await done(broker, len(PAYLOADS))
        await until(lambda: PAYLOADS[-1] in arrived)
        assert arrived == PAYLOADS


async def test_a_broker_without_qos_1_pauses_the_sink():
    port = free_port()
    settings = BridgeSettings(name="alerts", filters=("#",), host="127.0.0.1", port=port)
    with mosquitto(port, "max_qos 0\n"):
        async with running(sinks=(settings,)) as broker:
            await publish(broker, b"1")
            assert "Maximum QoS 0" in await until(lambda: sink(broker).trouble)
            assert (await backlog(broker)).waiting == 1


@pytest.mark.parametrize(("version", "dead"), [(4, 0), (5, 2)])
async def test_only_mqtt_5_reveals_what_mosquitto_discards(version, dead, tmp_path):
    """The manual warns of this."""
    (tmp_path / "acl").write_text("topic readwrite alerts/#\n")
    async with bridged("acl_file acl\nmessage_size_limit 9", version=version) as (broker, arrived):
        await publish(broker, b"denied", topic=b"other")
        await publish(broker, bytes(10), b"fine")
        await done(broker, 3 - dead)
        assert await until(lambda: arrived) == [b"fine"]
        assert len(await dead_letters(broker)) == dead
