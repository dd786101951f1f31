"""Users and ACLs in a running broker: per listener, for stored messages, and after a reload."""

import pytest

from broker_ext.wire import Disconnect, Puback
from tests.broker_ext.access.deployment import (
    FILE_AUTH,
    FILES,
    MTLS,
    TCP,
    TLS,
    deployed,
    may_publish,
    users,
    write,
)
from tests.support.amqtt_broker import ANONYMOUS
from tests.support.mqtt import will

ACL = "pattern d/%u/#\nuser backend\ntopic #\n"
WAYS = {
    "options": {"access": FILES},
    "FileAuthPlugin": {"access": {"acl_file": "acl"}, "plugins": FILE_AUTH},
    "plugins": {
        "plugins": {
            "broker_ext.plugin.file_plugins.PasswordFilePlugin": {"password_file": "passwd"},
            "broker_ext.plugin.file_plugins.AclFilePlugin": {"acl_file": "acl"},
        }
    },
}
each_way = pytest.mark.parametrize("way", WAYS.values(), ids=list(WAYS))


@pytest.fixture(autouse=True)
def _files(_in_its_folder):
    write("passwd", users("1", "2", "backend"))
    write("acl", ACL)


@pytest.mark.parametrize("subscription", [b"d/#", b"$share/group/d/#"])
async def test_a_device_gets_nothing_of_its_neighbour_retained_live_or_queued(subscription):
    """The permitted message must arrive even behind more denied messages than max_inflight."""
    async with deployed(access=FILES, max_inflight=5) as broker:
        backend = await broker.login(b"backend")
        backend.publish(b"d/2/state", b"retained", retain=True)
        await backend.next(Puback)
        device = await broker.login(b"1")
        assert await device.subscribe(subscription) == b"\1"
        await backend.deliver(b"d/2/cmd", *[b"live"] * 300)
        await backend.deliver(b"d/1/cmd", b"first")
        assert await device.payloads(1) == [b"first"]
        await device.disconnect()
        await backend.deliver(b"d/2/cmd", *[b"queued"] * 300)
        await backend.deliver(b"d/1/cmd", b"second")
    async with deployed(access=FILES) as broker:
        device = await broker.login(b"1")
        assert device.connack.session_present
        assert await device.payloads(1) == [b"second"]
        await device.quiet()


async def test_a_backlog_that_the_acl_drops_causes_a_single_warning(caplog):
    def warnings():
        return [one.message for one in caplog.records if "check the ACL" in one.message]

    async def lose_a_backlog(user):
        await backend.deliver(b"d/3/cmd", b"a", b"b")
        await backend.deliver(b"d/%s/cmd" % user, b"own")
        assert await (await broker.login(user)).payloads(1) == [b"own"]

    async with deployed(access=FILES) as broker:
        backend = await broker.login(b"backend")
        for user in (b"1", b"2"):
            device = await broker.login(user)
            await device.subscribe(b"d/#")
            await backend.deliver(b"d/3/cmd", b"live")
            await device.quiet()
            assert len(warnings()) == (user == b"2"), "a live message is no backlog"
            await device.disconnect()
            await lose_a_backlog(user)
            (warning,) = warnings()
            assert "client '1'" in warning
            assert "'d/3/cmd'" in warning


async def test_a_will_needs_the_permission_to_publish():
    async with deployed(access=FILES) as broker:
        backend = await broker.login(b"backend")
        await backend.subscribe(b"#")
        for user in (b"1", b"2"):
            (await broker.login(user, will=will(b"d/2/state", user))).abort()
            await broker.left(user)
        assert await backend.payloads(1) == [b"2"]


@each_way
async def test_a_reload_disconnects_the_deleted_user_and_applies_the_acl_to_the_others(way):
    async with deployed(**way) as broker:
        gone, stays = [await broker.login(user, version=5) for user in (b"1", b"2")]
        assert await may_publish(stays, b"d/2/x")
        assert not await may_publish(stays, b"new/2")
        write("passwd", users("2") + users("3", password=b"changed"))
        write("acl", "pattern new/%u")
        assert await broker.admits(b"3", password=b"changed"), "a login needs no reload"
        await broker.reload()
        assert (await gone.next(Disconnect)).reason == 0x87
        assert not await may_publish(stays, b"d/2/x")
        assert await may_publish(stays, b"new/2")
        assert not await broker.admits(b"1")
        write("passwd", users("2", password=b"changed"))
        assert not await broker.admits(b"2")


@each_way
@pytest.mark.parametrize(("file", "text"), [("passwd", users("2")), ("acl", "pattern #\n")])
async def test_a_broken_file_leaves_the_old_rules_in_force(way, file, text):
    async with deployed(**way) as broker:
        device = await broker.login(b"1", version=5)
        write(file, text + "nonsense")
        assert (await broker.reload("reload_failed")).about["reason"].startswith(f"{file}:2: ")
        assert await may_publish(device, b"d/1/x")
        assert not await may_publish(device, b"d/2/x")
        assert await broker.admits(b"1")


async def test_file_auth_plugin_still_starts_and_reloads_with_a_bad_line(caplog):
    write("passwd", "locked:!\n" + users("1"))
    async with deployed(plugins=FILE_AUTH) as broker:
        assert "passwd:1: the hash" in caplog.text
        assert await broker.admits(b"1")
        write("passwd", "locked:!\n")
        await broker.reload()
        assert not await broker.admits(b"1")


@pytest.mark.parametrize("plugins", [{}, ANONYMOUS])
async def test_each_listener_has_its_own_users_and_acl(plugins):
    write("staff", users("alice"))
    own = {"password_file": "staff", "acl_file": False, "allow_anonymous": True}
    access = FILES | {"listeners": {"local": own}}
    async with deployed({"default": TCP, "local": TCP}, access, plugins) as broker:
        everybody = [None, b"", b"1", b"alice"]
        for listener, admitted in (("local", [None, b"", b"alice"]), ("default", [b"1"])):
            assert [one for one in everybody if await broker.admits(one, listener)] == admitted
        assert await may_publish(await broker.login(None, "local", version=5), b"d/2/x")
        assert not await may_publish(await broker.login(b"1", version=5), b"d/2/x")


@pytest.mark.promise("P14")
async def test_a_name_claimed_on_an_anonymous_listener_has_no_rights_of_that_user(ca):
    access = {"acl_file": "acl", "allow_anonymous": True, "listeners": {"tls": MTLS}}
    async with deployed({"default": TCP, "tls": TLS}, access) as broker:
        real = await broker.login(b"backend", "tls", tls=ca.issue("backend"), version=5)
        claiming = await broker.login(b"backend", client_id=b"other", version=5)
        assert not await may_publish(claiming, b"d/1/x")
        assert not await broker.admits(b"backend")
        assert await may_publish(real, b"d/1/x")


async def test_a_user_who_was_missing_from_one_reading_is_disconnected_when_deleted():
    async with deployed(access=FILES) as broker:
        device = await broker.login(b"1", version=5)
        write("passwd", "")
        assert not await broker.admits(b"2")
        write("passwd", users("1", "2"))
        await broker.reload()
        assert await may_publish(device, b"d/1/x")
        write("passwd", users("2"))
        await broker.reload()
        assert (await device.next(Disconnect)).reason == 0x87
