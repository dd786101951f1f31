"""A remote broker that sends no CONNACK may lack a feature, or may be down behind a proxy."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest
from amqtt.broker import Broker as Amqtt

from broker_ext.config.sinks import sinks_settings
from broker_ext.connections.dialling_bridge import PROBE
from broker_ext.sinks.bridge import LACKS_MQTT_5
from broker_ext.wire import Connack, Reason, encode
from tests.broker_ext.bridges.steps import (
    Scripted,
    bridge,
    connected,
    events,
    gateway,
    patterns,
    publish,
)
from tests.broker_ext.sinks.steps import sink
from tests.support.amqtt_broker import ANONYMOUS
from tests.support.certificates import make_certificate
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
async def plain_amqtt(**more):
    hub = Scripted()
    listener = {"type": "tcp", "bind": f"127.0.0.1:{hub.port}"} | more
    amqtt = Amqtt({"listeners": {"default": listener}, "plugins": ANONYMOUS})
    await amqtt.start()
    try:
        yield hub, amqtt
    finally:
        await amqtt.shutdown()


@pytest.mark.campaign
@pytest.mark.parametrize("scheme", ["mqtt", "mqtts"])
@pytest.mark.parametrize("more", [{}, {"username": "site", "state_topic": "online"}])
async def test_a_bridge_reaches_plain_amqtt_and_uses_one_connection(caplog, tmp_path, scheme, more):
    caplog.set_level(logging.CRITICAL, "amqtt")
    caplog.set_level(logging.WARNING, "amqtt_durable")
    listener, options = {}, {"connect_timeout": 1, "client_id": "site"} | more
    if scheme == "mqtts":
        certfile, keyfile, _ = make_certificate(tmp_path)
        listener = {"ssl": True, "certfile": certfile, "keyfile": keyfile}
        options["tls"] = {"ca_file": certfile}
    async with plain_amqtt(**listener) as (hub, amqtt):
        options["addresses"] = [f"{scheme}://127.0.0.1:{hub.port}"]
        async with gateway(hub, *patterns("up/#"), **options) as edge:
            await publish(edge, b"up/heat", b"21", retain=True)
            await until(lambda: "up/heat" in amqtt.retained_messages)
            assert list(amqtt.sessions) == ["site"]
            await until(lambda: amqtt._servers["default"].conn_count == 1)
            assert not bridge(edge).version_warning
            if scheme == "mqtt":  # asyncio cannot answer on a TLS connection that is half closed
                assert bridge(edge)._adapted[bridge(edge).address].version == 4
    assert "set version: 4" in caplog.text


@pytest.mark.campaign
@pytest.mark.parametrize("version", [5, 4])
async def test_plain_amqtt_over_websocket_causes_a_warning_about_the_version(caplog, version):
    caplog.set_level(logging.CRITICAL, "amqtt")
    async with plain_amqtt(type="ws") as (hub, _):
        options = {"addresses": [f"ws://127.0.0.1:{hub.port}"], "connect_timeout": 1}
        async with gateway(hub, version=version, **options) as edge:
            await connected(edge)
            assert ("set version: 4" in bridge(edge).version_warning) == (version == 5)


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


async def test_one_server_unavailable_does_not_end_the_probes(remote):
    """A proxy answers while its hub is down. The hub returns, and is silent at MQTT 5."""
    async with gateway(remote):
        await answer(remote, UNAVAILABLE)
        await hang_up(remote)
        assert (await answer(remote, ID_REJECTED)).hello.version == 4
        await hang_up(remote)
        assert (await remote.dialled()).hello.version == 4


async def test_a_probe_that_finds_the_hub_unavailable_turns_nothing_off(remote):
    async with gateway(remote):
        own = await hang_up(remote)
        await answer(remote, ID_REJECTED)
        await answer(remote, UNAVAILABLE)
        assert (await remote.dialled()).hello == own.hello


async def test_a_refusal_of_the_probe_s_version_lasts(remote):
    async with gateway(remote) as edge:
        await hang_up(remote)
        await answer(remote, ID_REJECTED)
        await answer(remote, OLD_VERSION)
        end = await remote.accept()
        await connected(edge)
        end.abort()
        assert (await remote.dialled()).hello == end.hello
        assert end.hello.version == 4


@pytest.mark.parametrize(("keep_alive_s", "refusals"), [(PROBE.keep_alive_s, 0), (60, 1)])
async def test_a_hub_reports_a_device_without_a_client_id_but_no_probe(keep_alive_s, refusals):
    async with running() as hub:
        reader, writer = await asyncio.open_connection("127.0.0.1", hub.port)
        writer.write(encode(PROBE._replace(keep_alive_s=keep_alive_s)))
        assert await reader.read() == ID_REJECTED
        writer.close()
        assert len(events(hub, "refused")) == refusals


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
