"""A remote broker that sends no CONNACK may lack a feature, or may be down behind a proxy."""

import logging
from contextlib import asynccontextmanager

import pytest
from amqtt.broker import Broker as Amqtt

from broker_ext.config.sinks import sinks_settings
from broker_ext.sinks.bridge import LACKS_MQTT_5
from broker_ext.wire import Connack, Reason
from tests.broker_ext.bridges.steps import Scripted, bridge, connected, gateway, patterns, publish
from tests.broker_ext.sinks.steps import sink
from tests.support.amqtt_broker import ANONYMOUS
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

ID_REJECTED = b"\x20\2\0\2"
UNAVAILABLE = b"\x20\2\0\3"
OLD_VERSION = b"\x20\2\0\1"
FEATURES = pytest.mark.parametrize("version", [5, 4], ids=["MQTT 5", "try_private"])


def has_feature(end, version):
    return end.hello.version == 5 if version == 5 else end.hello.is_bridge


async def hang_up(remote):
    end = await remote.dialled()
    end.abort()
    return end


async def answer(remote, connack):
    end = await remote.dialled()
    end.send_bytes(connack)
    return end


@asynccontextmanager
async def plain_amqtt():
    hub = Scripted()
    listener = {"type": "tcp", "bind": f"127.0.0.1:{hub.port}"}
    amqtt = Amqtt({"listeners": {"default": listener}, "plugins": ANONYMOUS})
    await amqtt.start()
    try:
        yield hub, amqtt
    finally:
        await amqtt.shutdown()


@pytest.mark.campaign
@pytest.mark.parametrize("more", [{}, {"username": "site", "state_topic": "online"}])
async def test_a_bridge_reaches_plain_amqtt(caplog, more):
    caplog.set_level(logging.CRITICAL, "amqtt")
    caplog.set_level(logging.WARNING, "amqtt_durable")
    async with (
        plain_amqtt() as (hub, amqtt),
        gateway(hub, *patterns("up/#"), connect_timeout=1, client_id="site", **more) as edge,
    ):
        await publish(edge, b"up/heat", b"21", retain=True)
        await until(lambda: "up/heat" in amqtt.retained_messages)
        assert list(amqtt.sessions) == ["site"]
    assert "set version: 4" in caplog.text


@pytest.mark.main_path
@FEATURES
async def test_a_feature_is_left_out_for_one_connection_if_only_it_gets_no_answer(remote, version):
    async with gateway(remote, version=version, username="site", state_topic="state") as edge:
        own = await hang_up(remote)
        plain = await answer(remote, ID_REJECTED)
        featured = await hang_up(remote)
        end = await remote.accept()
        await until(lambda: bridge(edge).link)
        asked = [has_feature(one, version) for one in (own, plain, featured, end)]
        assert asked == [True, False, True, False]
        assert end.hello.client_id == own.hello.client_id
        for probe in (plain.hello, featured.hello):  # none can touch the bridge's session
            assert not any((probe.client_id, probe.clean_start, probe.username, probe.will))
        end.abort()
        assert (await remote.dialled()).hello == own.hello


@FEATURES
@pytest.mark.parametrize("hang_ups", [1, 2, 3, 4])
async def test_a_hub_that_returns_behind_a_proxy_keeps_the_feature(remote, version, hang_ups):
    async with gateway(remote, version=version):
        for _ in range(hang_ups):
            await hang_up(remote)
        while not (end := await remote.dialled()).hello.client_id:
            end.send(Connack(False, Reason.BAD_AUTHENTICATION_METHOD if end.version == 5 else 2))
        assert has_feature(end, version)


async def test_server_unavailable_is_no_answer(remote):
    async with gateway(remote):
        own = await hang_up(remote)
        await answer(remote, UNAVAILABLE)
        assert (await remote.dialled()).hello == own.hello


async def test_a_hub_that_closes_connections_while_it_is_unavailable_keeps_mqtt_5(caplog):
    async with running(on_unavailable="close") as hub:
        original = hub.core.registry._take

        async def refuse(connection, *_):
            connection.refuse(Reason.SERVER_UNAVAILABLE)

        hub.core.registry._take = refuse
        async with gateway(hub) as edge:
            await until(lambda: hub.core.metrics.connects_refused >= 6)
            hub.core.registry._take = original
            await connected(edge)
            assert bridge(edge).link.options.version == 5
        assert hub.core.metrics.connects == 1, "no probe is accepted"
    assert "without that feature" not in caplog.text


@FEATURES
async def test_an_address_that_has_accepted_a_feature_is_not_probed(remote, version):
    async with gateway(remote, version=version) as edge:
        end = await remote.accept()
        await connected(edge)
        end.abort()
        for _ in range(4):
            assert (await hang_up(remote)).hello == end.hello


async def test_a_refusal_after_the_fallback_does_not_make_the_fallback_last(remote):
    async with gateway(remote) as edge:
        await hang_up(remote)
        await answer(remote, ID_REJECTED)
        await hang_up(remote)
        assert (await answer(remote, OLD_VERSION)).hello.is_bridge
        end = await remote.accept()
        await connected(edge)
        assert (end.hello.version, end.hello.is_bridge) == (4, False)
        end.abort()
        assert (await remote.dialled()).hello.version == 5


@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_bridge_sink_names_the_version_that_its_hub_needs(remote, is_silent):
    up = {"type": "bridge", "filters": ["up/#"], "host": "127.0.0.1", "port": remote.port}
    async with running(sinks=sinks_settings({"up": up})) as edge:
        if is_silent:
            await hang_up(remote)
            await answer(remote, ID_REJECTED)
            await hang_up(remote)
        else:
            await answer(remote, OLD_VERSION)
        await until(lambda: sink(edge, "up").trouble == LACKS_MQTT_5)
