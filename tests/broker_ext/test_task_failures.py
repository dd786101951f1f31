"""Bridges, attached programs and followers recover from a bug in a background task."""

import pytest

from broker_ext.attach.program_side import program as attached
from broker_ext.bridges.bridge import Bridge
from broker_ext.bridges.link import BridgeLink
from broker_ext.config.sinks import BridgeSettings
from broker_ext.sessions import follower as follower_module
from broker_ext.sinks import bridge as bridge_sink
from broker_ext.wire import Disconnect, Reason
from tests.broker_ext.attach.programs import Host
from tests.broker_ext.bridges import steps as bridges
from tests.broker_ext.inline.conftest import data_directory  # noqa: F401 - a fixture
from tests.broker_ext.inline.programs import Readings, publish
from tests.broker_ext.sessions.followers import ask, last, reader
from tests.broker_ext.sinks import steps as sinks
from tests.broker_ext.sinks.remote import scripted
from tests.support.bugs import FailingOnce
from tests.support.mqtt import publisher, running
from tests.support.ports import HOST
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(("owner", "method"), [(Bridge, "_try_addresses"), (BridgeLink, "repair")])
async def test_a_bridge_connects_again_and_subscribes(broker, monkeypatch, owner, method):
    bug = FailingOnce(monkeypatch, owner, method)
    async with bridges.gateway(broker, bridges.IN) as edge:
        await bug.repeated()
        await bridges.connected(edge)
        device = await edge.subscriber(b"device", b"in")
        await bridges.publish(broker, b"in", b"command")
        assert await device.payloads(1) == [b"command"]


@pytest.mark.parametrize("method", ["_resume", "_count_loss"])
async def test_a_bridge_sink_connects_again_and_resends(monkeypatch, method):
    monkeypatch.setattr(bridge_sink, "BACK_OFF_S", (0.01, 0.05))
    async with scripted() as remote:
        settings = BridgeSettings(name="up", filters=("alerts/#",), host=HOST, port=remote.port)
        async with running(sinks=(settings,)) as broker:
            remote.decide = lambda _: "keep"
            await sinks.publish(broker, b"1")
            await until(lambda: remote.kept)
            bug = FailingOnce(monkeypatch, bridge_sink.BridgeSinkSender, method)
            remote.decide = lambda _: 0
            remote.cut()
            await sinks.done(broker, 1, "up")
            assert bug.calls


async def test_the_broker_keeps_watching_attached_programs(broker, monkeypatch):
    host = Host.of(broker)
    bug = FailingOnce(monkeypatch, host.attachments, "look")
    await host.start(Readings().store)
    await bug.repeated()


async def test_a_program_attaches_again(broker, monkeypatch):
    readings = Readings()
    program = await Host.of(broker).start(readings.store)
    bug = FailingOnce(monkeypatch, program, "_connect")
    program.link.close()
    await bug.repeated()
    await publish(broker, 1)
    await until(lambda: readings.stored == [1])


async def test_a_program_keeps_showing_that_it_is_alive(broker, monkeypatch):
    monkeypatch.setattr(attached, "ALIVE_S", 0.01)
    program = await Host.of(broker).start(Readings().store)
    await FailingOnce(monkeypatch, program.link, "send", task="_show_life").repeated()


async def test_a_follower_is_disconnected_instead_of_waiting_for_ever(monkeypatch):
    async with running(history_filters=("k",), retain_for_s=1000.0) as broker:
        follower = await reader(broker)
        await ask(follower, last(1), (b"k", 1))
        FailingOnce(monkeypatch, follower_module, "_user_property")
        await (await publisher(broker)).deliver(b"k", b"1")
        packet = await follower.any()
        assert (type(packet), packet.reason) == (Disconnect, Reason.UNSPECIFIED_ERROR)
