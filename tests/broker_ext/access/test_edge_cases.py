"""Access rules for assigned client ids, locked users, stored messages and proxied listeners."""

import pytest

from broker_ext.cli.configuration import CannotServe, serving_config
from broker_ext.mosquitto.conf import read_conf
from broker_ext.mosquitto.translate import translate
from broker_ext.wire import Properties, Property, Publish
from tests.broker_ext.access.deployment import FILE_AUTH, FILES, deployed, may_publish, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.mqtt import will

OPEN = {"acl_file": "acl", "allow_anonymous": True}


async def test_a_pattern_uses_the_assigned_client_id():
    write("acl", "pattern reply/%c/#")
    async with deployed(access=OPEN) as broker:
        client = await broker.login(None, client_id=b"", clean=True, version=5)
        assigned = client.connack.properties.get(Property.ASSIGNED_CLIENT_IDENTIFIER)
        topics = (b"reply/%s/x" % assigned, b"reply//x")
        assert [await may_publish(client, topic) for topic in topics] == [True, False]


@pytest.mark.parametrize(
    "edited",
    [users("1").replace(":", ":!"), users("1") + users("1", password=b"new")],
    ids=["locked", "appended"],
)
async def test_file_auth_plugin_forgets_the_old_password(edited):
    write("passwd", users("1"))
    async with deployed(plugins=FILE_AUTH) as broker:
        assert await broker.admits(b"1")
        write("passwd", edited)
        assert not await broker.admits(b"1")


def test_a_listener_behind_a_proxy_must_say_who_may_connect():
    access = {"listeners": {"default": {"proxy_from": ["127.0.0.1"]}}}
    with pytest.raises(CannotServe):
        serving_config({"plugins": {DURABLE: {"access": access}}})


async def test_history_and_resent_messages_obey_the_acl():
    write("passwd", users("1", "backend"))
    write("acl", "pattern d/#")
    async with deployed(access=FILES, history_filters=["d/#"], retain_for="1h") as broker:
        backend, device = await broker.login(b"backend"), await broker.login(b"1")
        await device.subscribe(b"d/#")
        await backend.deliver(b"d/2", b"secret")
        await device.next(Publish)
        device.abort()
        await broker.left(b"1")
        write("acl", "pattern d/%u\nuser backend\ntopic #")
        await broker.reload()
        await backend.deliver(b"d/1", b"own")
        reader = await broker.login(b"1", client_id=b"r", clean=True, version=5)
        asked = Properties(((Property.USER_PROPERTY, (b"previous-count", b"9")),))
        await reader.subscribe(b"d/#", properties=asked)
        assert await reader.payloads(1) == [b"own"]
        assert await (await broker.login(b"1")).payloads(1) == [b"own"]


def test_the_mosquitto_import_reports_that_unverified_names_lose_their_rights():
    write("acl", "user backend\ntopic #")
    conf = (
        "allow_anonymous true\nacl_file acl\nlistener 1883 127.0.0.1\nlistener 8883\ncafile ca\n"
        "certfile crt\nkeyfile key\nrequire_certificate true\nuse_identity_as_username true\n"
    )
    dropped = translate(read_conf(write("mosquitto.conf", conf))).dropped
    assert [one.directive.name for one in dropped] == ["acl_file"]


async def test_a_stored_will_keeps_the_rights_of_a_claimed_name():
    write("acl", "pattern write d/%u/#\npattern read d/#")
    async with deployed(access=OPEN) as broker:
        await (await broker.login(b"backend")).subscribe(b"d/#")
        for name in (b"1", b"2"):
            await broker.login(name, password=None, will=will(b"d/2/state", name))
        await broker.plugin.close()  # while they are connected, so that their wills stay stored
    async with deployed(access=OPEN, will_recovery_delay=0) as broker:
        backend = await broker.login(b"backend")
        assert await backend.payloads(1) == [b"2"]
        await backend.quiet()


async def test_an_immediate_will_of_a_claimed_name_obeys_the_reloaded_acl():
    write("acl", "pattern write d/%u\npattern read d/#")
    async with deployed(access=OPEN) as broker:
        backend = await broker.login(b"backend")
        await backend.subscribe(b"d/#")
        devices = {n: await broker.login(n, will=will(b"d/" + n, n)) for n in (b"1", b"2")}
        write("acl", "pattern write d/2\npattern read d/#")
        await broker.reload()
        for name, device in devices.items():
            device.abort()
            await broker.left(name)
        assert await backend.payloads(1) == [b"2"]
