"""The recipes of the page ``bridges``, as printed but for the address.

``test_mosquitto.py`` has the one for Mosquitto. MESSAGES=2000 sets the backlog for the mock of AWS.
"""

import asyncio
import os
import ssl
from collections import deque

import pytest
import yaml

from broker_ext.wire import Puback, Publish
from interop.support.mosquitto import printed
from storage.system.tasks import Tasks
from tests.broker_ext.access.deployment import TLS, Authority, deployed, users, write
from tests.broker_ext.bridges.steps import Scripted, bridge, connected, publish
from tests.gateway.brokers import Aedes, Nats
from tests.gateway.devices import Logger, Meter
from tests.gateway.uplink import HOST
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

QUOTA = 100


@pytest.fixture(autouse=True)
def certificates(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    authority = Authority("ca")
    authority.issue("server")
    authority.issue("site-7")


def gateway(heading, port, host="mqtts://localhost"):
    (options,) = yaml.safe_load(printed(heading, "yaml", 0, 0))["plugins"].values()
    for one in options["bridges"].values():
        one["addresses"] = [f"{host}:{port}"]
    return deployed(access={"allow_anonymous": True}, data="gateway", **options)


async def test_the_recipe_for_a_second_amqtt_durable_bridges_both_ways():
    write("users", users("site-7"))
    write("acl", "user site-7\ntopic sites/7/#\n")
    write("hub.password", "pw\n")
    async with (
        deployed({"default": TLS}, {"password_file": "users", "acl_file": "acl"}) as hub,
        gateway("To a second amqtt-durable", hub.plugin.port()) as edge,
    ):
        await connected(edge)
        device = await edge.login(None)
        await device.subscribe(b"commands/#")
        await publish(hub, b"sites/7/commands/valve", b"open", qos=2)
        assert (await device.next(Publish)).topic == b"commands/valve"
        device.publish(b"telemetry/boiler", b"71", retain=True)
        await until(lambda: hub.core.retained.get(b"sites/7/telemetry/boiler"))
        assert hub.core.retained.get(b"sites/7/online").payload == b"1"


@pytest.mark.campaign
@pytest.mark.parametrize("kind", [Nats, Aedes])
async def test_the_recipe_for_mosquitto_with_a_broker_without_mqtt_5(kind, tmp_path):
    remote = kind(tmp_path / "remote")
    tasks = Tasks()
    await remote.start()
    try:
        async with gateway("To Mosquitto", remote.port, f"mqtt://{HOST}") as edge:
            await connected(edge)
            device = await edge.login(None)
            await device.subscribe(b"commands/#")
            office = Meter(remote.port, b"commands/valve", 2)
            archive = Logger(remote.port, b"telemetry/boiler")
            tasks.spawn(office.run())
            tasks.spawn(archive.run())
            office.allow(1)
            assert (await device.next(Publish)).topic == b"commands/valve"
            await until(lambda: archive.is_subscribed)
            await publish(edge, b"telemetry/boiler", b"71", qos=2)
            await until(lambda: archive.numbers == [71])
    finally:
        await tasks.cancel()
        await remote.kill()


async def play_aws(remote, taken):
    """Imitate AWS IoT Core: acknowledge QUOTA messages a second, and silently drop the rest."""
    times_s, present = deque(maxlen=QUOTA), False
    while True:
        end = await remote.accept(present=present, subscribes=not present)
        present = True
        assert end._writer.get_extra_info("ssl_object").selected_alpn_protocol()
        assert not end.hello.is_bridge
        while data := await end._reader.read(65_536):
            now_s = asyncio.get_running_loop().time()
            for packet in end._decoder.feed(data):
                if type(packet) is Publish and (len(times_s) < QUOTA or now_s - times_s[0] >= 1):
                    times_s.append(now_s)
                    taken[packet.payload] = packet.topic, packet.qos
                    end.send(Puback(packet.packet_id))


async def test_aws_iot_core_gets_a_backlog_beyond_its_quota():
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile="ca.crt")
    context.load_cert_chain("server.crt", "server.key")
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.set_alpn_protocols(["x-amzn-mqtt-ca"])
    remote, tasks, taken = Scripted(), Tasks(), {}
    await remote.listen(context)
    topic, count = b"$aws/things/pump/shadow/update", int(os.environ.get("MESSAGES", "150"))
    async with gateway("To AWS IoT Core", remote.port) as edge:
        pump = await edge.login(None)
        await pump.deliver(topic, *(b"%d" % number for number in range(count)), qos=2)
        playing = tasks.spawn(play_aws(remote, taken))
        while len(taken) < count and not playing.done():  # noqa: ASYNC110 - pytest has a timeout
            await asyncio.sleep(0.05)
        assert taken == {b"%d" % number: (topic, 1) for number in range(count)}
        print(bridge(edge).metrics)
        await tasks.cancel()
    remote.close()


async def test_the_recipe_for_a_metered_link_applies_its_options_and_forwards():
    remote = Scripted()
    await remote.listen()
    async with gateway("Over a slow or metered link", remote.port, f"mqtt://{HOST}") as edge:
        end = await remote.accept(subscribes=True)
        assert bridge(edge).options.retained_sync == "new_session"
        assert end.hello.keep_alive_s == 300
        await publish(edge, b"telemetry/boiler", b"71")
        assert (await end.next(Publish)).payload == b"71"
        remote.close()
