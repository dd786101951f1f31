"""A dead letter is resent only if something delivers it, and waits under its receiver's name."""

import json
import shlex

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.outbox import outbox_backlog, outbox_reissue
from broker_ext.admin.parked import outbox_discard, outbox_parked
from broker_ext.config.bridges import bridges_settings
from broker_ext.system.command_lines import COMMAND
from storage.api import Advance, Entry
from storage.api.outbox import SESSIONS, DeadLetter, Failure, State
from tests.broker_ext.admin.control_socket import command, controlled
from tests.broker_ext.admin.dashboard import visited
from tests.broker_ext.bridges.steps import SESSION, bridged, connected, options
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import dead_letters, publish
from tests.broker_ext.sinks.webhooks import hook
from tests.gateway.uplink import Uplink
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


async def dead_letter(broker, client_id):
    """Store a dead letter of an offline session, and return its id."""
    record = (await broker.snapshot(client_id)).consumer
    letter = DeadLetter(Entry(0, b"out/a", b"again", 1), Failure.REJECTED, broker.clock.now_ms())
    await broker.core.committer.apply(Advance(record.id, record.incarnation, dead=[letter]))
    return (await broker.store.outbox.dead_letters(SESSIONS))[-1].id


async def resend(broker, message_id):
    return await outbox_reissue(broker.core, message_id=message_id, actor="ann")


async def resend_to(broker, *client_ids):
    for client_id in client_ids:
        await resend(broker, await dead_letter(broker, client_id))


@pytest.mark.parametrize("is_resent_first", [False, True])
async def test_the_dead_letter_of_a_renamed_bridge_reaches_the_hub(broker, disk, is_resent_first):
    uplink = Uplink(free_port(), broker.port, 0)
    async with running(disk, bridges=bridged(uplink.port)) as edge:
        letter = await dead_letter(edge, SESSION)
        if is_resent_first:
            await resend(edge, letter)
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridges_settings({"cloud": options(uplink.port)}))
        await uplink.restore()
        await connected(edge)
        if not is_resent_first:
            await resend(edge, letter)
        await edge.core.reissued.look()
        assert await there.payloads(1) == [b"again"]
    uplink.cut()


@pytest.mark.parametrize("is_discarded", [False, True])
@pytest.mark.parametrize(("kind", "name"), [("sink", "alerts"), ("bridge", "up")])
async def test_a_removed_destination_refuses_until_it_is_restored(kind, name, is_discarded):
    async with answering(Answer(422)) as receiver:
        configured = {"sinks": hook(receiver), "bridges": bridged(free_port())}
        async with running(**configured) as broker:
            if kind == "sink":
                await publish(broker, b"rejected")
                letter = (await until(lambda: dead_letters(broker)))[0].id
            else:
                letter = await dead_letter(broker, SESSION)
            await broker.restart(sinks=())
            if is_discarded:
                await outbox_discard(broker.core, **{kind: name})
            with pytest.raises(OperationRefused, match=f"{kind} '{name}' is no longer configured"):
                await resend(broker, letter)
            assert (await broker.store.outbox.show(letter)).state is State.DEAD
            await broker.restart(**configured)
            assert (await resend(broker, letter))["message_id"] == letter


async def test_a_resent_message_waits_under_the_name_of_its_receiver(tmp_path):
    async with running(bridges=bridged(free_port())) as broker:
        await broker.offline_session(b"valve", b"out/#")
        await resend_to(broker, b"valve", SESSION, b"valve")
        rows = {row["queue"]: row for row in await outbox_backlog(broker.core)}
        assert (rows["up"]["backlog"], rows["$sessions"]["backlog"]) == (1, 2)
        assert rows["$sessions"]["receivers"] == {"valve": 2}
        async with controlled(broker, tmp_path):
            printed = (await command(tmp_path, "outbox", "backlog")).output
        assert "2 reissued message(s) wait for valve to connect" in printed


async def test_the_dashboard_shows_no_webhook_for_a_resent_message(tmp_path, chromium):
    async with running(bridges=bridged(free_port())) as broker:
        await broker.offline_session(b"valve", b"out/#")
        await resend_to(broker, b"valve", SESSION)
        async with visited(broker, tmp_path, chromium, "/#delivery") as (page, _):
            await page.shows("valve", "section:has(#resent)")
            await page.shows("1", "section:has(#sinks) td.number")
            assert "$sessions" not in await page.text("section:has(#sinks)")


async def test_the_name_of_a_bridge_selects_its_dead_letters(tmp_path):
    bridges = bridges_settings({name: options(free_port()) for name in ("up", "other")})
    async with running(bridges=bridges) as broker:
        await broker.offline_session(b"up", b"out/#")
        owners = SESSION, bridges[1].session_id, b"up", SESSION
        letters = [await dead_letter(broker, client_id) for client_id in owners]
        async with controlled(broker, tmp_path):
            result = await command(tmp_path, "outbox", "reissue", "--all", "up", "--json")
        reissued = [one["message_id"] for one in json.loads(result.output)["reissued"]]
        assert reissued == [letters[0], letters[3]]


@pytest.mark.parametrize("words", ["history", "problems", "outbox parked", "top --once"])
async def test_the_printed_discard_names_the_data_directory(tmp_path, words):
    async with running(bridges=bridged(free_port())) as broker:
        await publish(broker, b"x", topic=b"out/a")
        await broker.restart(bridges=())
        async with controlled(broker, tmp_path):
            printed = (await command(tmp_path, *words.split())).output
            (line,) = COMMAND.findall(printed)
            _, *arguments, option, data = shlex.split(line)
            assert (option, data) == ("--data", str(tmp_path))
            assert (await command(tmp_path, *arguments)).exit_code == 0
        assert await outbox_parked(broker.core) == []
