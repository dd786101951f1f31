"""`Commander` and `AsyncCommander`: each command is sent once, and no outcome is false.

A commander is the client with which a backend sends commands to devices. It writes each command to
a SQLite file, the journal, and stores the outcome from the broker's receipt there. The outcome is
"unknown" if that receipt may never arrive.
"""

import asyncio
import json
import select
import socket
import sqlite3
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.publish import single

from broker_ext import wire
from broker_ext.client import AsyncCommander, Commander, JournalError, Refused, command_protocol
from broker_ext.client.journal import CommandJournal, OutgoingCommand
from broker_ext.wire.home import home_of
from interop.support.checked_resume import command
from interop.support.commander import (
    broker,
    closing_at_once,
    outcome,
    subscribe_and_leave,
    wait_until_accepted,
)
from interop.support.fleet import FleetDevice, running
from tests.support.manual import blocks
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(120)]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def port():
    return free_port()


@contextmanager
def logger(port):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "logger", protocol=mqtt.MQTTv5)
    subscribed = threading.Event()
    client.on_subscribe = lambda *_: subscribed.set()
    client.connect("127.0.0.1", port)
    client.subscribe("#", 1)
    client.loop_start()
    assert subscribed.wait(TIMEOUT_S)
    yield
    client.disconnect()
    client.loop_stop()


def test_a_delivery_to_a_wildcard_subscriber_does_not_count_as_delivered_to_the_device(port):
    with broker(port), Commander("j.db", port=port) as commander, logger(port):
        device = subscribe_and_leave(port, 1)
        queued, lost = commander.send("dev-1", "open"), commander.send("ghost", "open")
        # By now the logger has also received both earlier commands.
        assert outcome(commander, commander.send("logger", "")) == "delivered"
        for command_id in (queued, lost):
            with pytest.raises(TimeoutError):
                commander.outcome(command_id, 0)
        with running([device]):
            assert outcome(commander, queued) == "delivered"


def test_another_subscriber_s_reply_does_not_count_as_delivered_to_the_device(port):
    with broker(port), Commander("j.db", port=port, replies="replies/#") as commander:
        device = subscribe_and_leave(port, 1)
        with logger(port):
            commander.send("dev-1", "open", id="a", response_topic="replies/dev-1/a")
            assert outcome(commander, commander.send("logger", "")) == "delivered"
        single("replies/dev-1/a", "opened", qos=1, hostname="127.0.0.1", port=port)
        assert commander.reply("a", TIMEOUT_S) == b"opened"
        assert commander.status("a").state == "pending"
        with running([device]):
            assert outcome(commander, "a") == "delivered"
        assert commander.status("a").reply == b"opened"


@pytest.mark.parametrize("is_busy", [False, True])
def test_an_overdue_command_becomes_unknown_soon_after_a_reconnect(port, monkeypatch, is_busy):
    with broker(port), logger(port):
        with Commander("j.db", port=port) as commander:
            lost = commander.send("ghost", "open", expiry=600)
            outcome(commander, commander.send("logger", ""))
        monkeypatch.setattr(command_protocol, "OVERDUE_S", -601)  # as if that time had passed
        monkeypatch.setattr(command_protocol, "QUIET_S", 3600 if is_busy else 0.05)
        with Commander("j.db", port=port) as commander:
            if is_busy:
                commander.send("logger", "")
            assert outcome(commander, lost) == "unknown (no_receipt)"


@contextmanager
def cutting(port, kind):
    """A proxy that withholds the first packet of a kind about a command, and all that follows."""
    has_cut = threading.Event()

    def serve():
        with suppress(OSError), server.accept()[0] as near, socket.socket() as far:
            far.connect(("127.0.0.1", port))
            far.sendall(near.recv(4096))  # CONNECT
            decoders = {near: wire.Decoder(version=5), far: wire.Decoder(server=False, version=5)}
            has_published = False
            while True:
                source = select.select([near, far], [], [])[0][0]
                for packet in decoders[source].feed(source.recv(65_536)):
                    has_published |= type(packet) is wire.Publish
                    if has_published and (type(packet), source is near) == kind:
                        has_cut.set()
                        return
                    (far if source is near else near).sendall(wire.encode(packet, 5))

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1], has_cut


def test_a_command_arrives_once_whichever_packet_the_connection_is_cut_at(port):
    cuts = [
        (wire.Publish, True),
        (wire.Pubrec, False),
        (wire.Pubrel, True),
        (wire.Publish, False),
        (wire.Puback, True),
    ]
    with broker(port), running([device := FleetDevice(1, port, qos=2)]):
        wait_until(lambda: device.is_subscribed)
        for n, kind in enumerate(cuts):
            with (
                cutting(port, kind) as (near, has_cut),
                closing_at_once("j.db", port=near) as commander,
            ):
                commander.send("dev-1", "open", id=f"cut-{n}")
                assert has_cut.wait(TIMEOUT_S)
            with Commander("j.db", port=port) as commander:
                # the backend retries after its restart
                commander.send("dev-1", "open", id=f"cut-{n}")
                commander.send("dev-1", "open", id=f"next-{n}")
                assert outcome(commander, f"cut-{n}") == "delivered"
                assert outcome(commander, f"next-{n}") == "delivered"
        wait_until(lambda: len(device.seen) == 2 * len(cuts))
    assert set(device.seen.values()) == {1}


def test_a_command_that_expires_on_a_dead_connection_is_not_sent_again(port, monkeypatch):
    with broker(port), running([device := FleetDevice(1, port, qos=2)]):
        wait_until(lambda: device.is_subscribed)
        with cutting(port, (wire.Publish, True)) as (near, has_cut):  # noqa: SIM117
            with closing_at_once("j.db", port=near) as commander:
                commander.send("dev-1", "open", id="late", expiry=600)
                assert has_cut.wait(TIMEOUT_S)
        monkeypatch.setattr(command_protocol, "wall_s", lambda: time.time() + 601)
        with Commander("j.db", port=port) as commander:
            assert outcome(commander, "late") == "unknown (expired)"
            assert outcome(commander, commander.send("dev-1", "", id="next")) == "delivered"
        wait_until(lambda: device.seen)
    assert list(device.seen) == ["next"]


def test_a_commander_recovers_from_a_failed_journal_write(port, monkeypatch):
    faults, store = [sqlite3.OperationalError("disk is full")], CommandJournal.receipt

    def store_unless_full(*arguments):
        store(*arguments)
        if faults:
            raise faults.pop()

    monkeypatch.setattr(CommandJournal, "receipt", store_unless_full)
    monkeypatch.setattr("broker_ext.client.commander_thread.RETRY_MAX_S", 0.01)
    with broker(port), Commander("j.db", port=port) as commander:
        wait_until_accepted(commander)
    assert not faults


def test_each_connection_may_have_a_new_password(port):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
    client.on_pre_connect = lambda client, _: client.username_pw_set("backend", passwords[-1])
    passwords = [command("passwd", "passwd", "--generate", "backend").strip().partition(":")[2]]
    with Commander("j.db", port=port, client=client) as commander:
        for _ in range(2):
            with broker(port, access={"password_file": "passwd"}):
                wait_until_accepted(commander)
            generated = command("passwd", "passwd", "--generate", "backend")
            passwords.append(generated.strip().partition(":")[2])


def test_a_new_journal_loses_no_command_to_the_packet_ids_of_an_old_one(port):
    with broker(port):
        with cutting(port, (wire.Pubrel, True)) as (near, has_cut):  # noqa: SIM117
            with Commander("old.db", port=near) as commander:
                commander.send("nobody", "open")
                assert has_cut.wait(TIMEOUT_S)
        with Commander("new.db", port=port) as commander:
            sent = [commander.send("nobody", "open") for _ in command_protocol.PACKET_IDS]
            assert {outcome(commander, one) for one in sent} == {"dropped (no_subscriber)"}


def test_a_reset_of_the_backend_makes_open_commands_unknown_until_a_receipt_comes(port):
    with broker(port), Commander("j.db", port=port) as commander:
        device = subscribe_and_leave(port, 1)
        sent = commander.send("dev-1", "open")
        wait_until_accepted(commander)
        command("forget", "commander")
        assert outcome(commander, sent) == "unknown (backend_reset)"
        wait_until_accepted(commander)
        with running([device]):
            wait_until(lambda: outcome(commander, sent) == "delivered")


def test_a_restore_makes_open_commands_unknown_and_later_ones_arrive(port):
    with Commander("j.db", port=port) as commander:
        with broker(port):
            device = subscribe_and_leave(port, 1)
            wait_until_accepted(commander)
            command("backup", "backup")
            lost = commander.send("dev-1", "open")
            wait_until_accepted(commander)
        command("restore", "backup", "--force")
        later = commander.send("dev-1", "close")
        with broker(port), running([device]):
            assert outcome(commander, later) == "delivered"
            assert outcome(commander, lost) == "unknown (backend_reset)"


@contextmanager
def delaying_events(port):
    """A proxy that delays the broker's PUBLISH packets until the broker has sent a PUBREC."""

    def serve():
        with suppress(OSError), server.accept()[0] as near, socket.socket() as far:
            far.connect(("127.0.0.1", port))
            decoder, held, has_accepted = wire.Decoder(server=False, version=5), [], False
            while data := (source := select.select([near, far], [], [])[0][0]).recv(65_536):
                if source is near:
                    far.sendall(data)
                    continue
                for packet in decoder.feed(data):
                    has_accepted |= type(packet) is wire.Pubrec
                    if type(packet) is wire.Publish:
                        held.append(packet)
                    else:
                        near.sendall(wire.encode(packet, 5))
                    while has_accepted and held:
                        near.sendall(wire.encode(held.pop(0), 5))

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield server.getsockname()[1]


def test_a_late_gap_event_does_not_affect_commands_sent_after_the_restore(port):
    with broker(port), Commander("j.db", port=port) as commander:
        subscribe_and_leave(port, 1)
        wait_until_accepted(commander)
        command("backup", "backup")
    command("restore", "backup", "--force")
    with broker(port), delaying_events(port) as near, Commander("j.db", port=near) as commander:
        later = commander.send("dev-1", "close")
        wait_until_accepted(commander)
        with pytest.raises(TimeoutError):
            commander.outcome(later, 0)


def test_a_crash_makes_only_earlier_commands_for_clean_sessions_unknown(port):
    silent = wire.Connect(5, b"dev-1"), wire.Subscribe(1, (wire.SubscribeFilter(b"cmd/dev-1", 1),))
    with socket.socket() as device, broker(port), Commander("j.db", port=port) as commander:
        subscribe_and_leave(port, 2)
        device.connect(("127.0.0.1", port))
        for packet in silent:
            device.sendall(wire.encode(packet, 5))
            device.recv(4096)
        cut_off, queued = commander.send("dev-1", "open"), commander.send("dev-2", "open")
        wait_until_accepted(commander)
    with broker(port), delaying_events(port) as near, Commander("j.db", port=near) as commander:
        subscribe_and_leave(port, 1)
        later = commander.send("dev-1", "close")
        wait_until_accepted(commander)
        assert outcome(commander, cut_off) == "unknown (crash)"
        assert [str(commander.status(one)) for one in (queued, later)] == ["pending", "pending"]


def test_a_commander_queues_no_disconnects_even_in_the_session_of_an_earlier_release(port):
    def filters():
        session = json.loads(command("session", "commander", "--json"))
        return [one["filter"] for one in session["subscriptions"]]

    with broker(port):
        with pytest.MonkeyPatch.context() as patch:
            stored = [*command_protocol.FILTERS, "$events/disconnected/#"]
            patch.setattr(command_protocol, "FILTERS", stored)
            with Commander("j.db", port=port) as commander:
                device = subscribe_and_leave(port, 1)
                queued = commander.send("dev-1", "open")
                wait_until_accepted(commander)
        assert "$events/disconnected/#" in filters()
        with Commander("j.db", port=port) as commander:
            wait_until_accepted(commander)
            assert str(commander.status(queued)) == "pending"
            with running([device]):
                assert outcome(commander, queued) == "delivered"
        assert "$events/disconnected/#" not in filters()


def test_a_refused_command_is_dropped_and_blocks_no_other(port):
    Path("acl").write_text("topic write cmd/nobody\ntopic read $events/#\n")
    access = {"allow_anonymous": True, "acl_file": "acl"}
    with broker(port, max_packet_bytes=1024, access=access), Commander("j.db", port=port) as one:
        large, denied = one.send("nobody", bytes(2000)), one.send("dev-1", "open")
        wait_until_accepted(one)
        assert outcome(one, large) == "dropped (too_large)"
        assert outcome(one, denied) == "dropped (not_authorized)"


def test_a_command_expires_while_the_broker_is_down(port):
    with Commander("j.db", port=port) as commander:
        assert outcome(commander, commander.send("dev-1", "", expiry=0.01)) == "dropped (expired)"


def test_a_second_backend_with_the_same_client_id_ends_the_first(port):
    with broker(port), Commander("one.db", port=port) as one:
        subscribe_and_leave(port, 1)
        sent = one.send("dev-1", "open")
        wait_until_accepted(one)
        with Commander("two.db", port=port), pytest.raises(Refused, match="id 'commander'"):
            one.outcome(sent, TIMEOUT_S)
        with pytest.raises(Refused):
            one.send("dev-1", "open")


def test_a_file_that_is_not_a_journal_is_refused(port, tmp_path):
    with closing(sqlite3.connect("other.db")) as db:
        db.execute("CREATE TABLE orders (id)")
    with pytest.raises(JournalError, match="another database"):
        Commander("other.db", port=port)
    (tmp_path / "text").write_text("not a database, but longer than a few bytes")
    with pytest.raises(JournalError, match=r"cannot use .*text"):
        Commander("text", port=port)


@pytest.mark.parametrize(
    "wrong",
    [
        {"device": "a+b"},
        {"device": ""},
        {"topic": "a\nb"},
        {"id": 7.5},
        {"id": True},
        {"response_topic": "not/subscribed"},
        {"expiry": 0},
    ],
)
def test_a_command_that_could_never_be_published_is_not_stored(port, wrong):
    with Commander("j.db", port=port) as commander:
        with pytest.raises(ValueError, match=r"must be|cannot publish|not printable"):
            commander.send(**{"device": "dev-1", "payload": "", **wrong})
        assert commander.commands() == []


@pytest.mark.main_path
async def test_the_async_commander_awaits_many_outcomes_and_survives_a_timeout(port):
    with broker(port):
        device = subscribe_and_leave(port, 1)
        async with AsyncCommander("j.db", port=port, replies="r") as commander:
            sent = [await commander.send("dev-1", "open", response_topic="r") for _ in range(100)]
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(commander.outcome(sent[0]), 0.05)
            for wait in (commander.outcome, commander.reply):
                with pytest.raises(TimeoutError):
                    await wait(sent[0], timeout=0.05)
            with running([device]):
                ended = await asyncio.gather(*map(commander.outcome, sent))
            assert await commander.outcome(sent[0], timeout=0) == ended[0]
            assert {str(one) for one in ended} == {"delivered"}
            await commander.forget(sent[0])
            assert await commander.commands() == ended[1:]
            with pytest.raises(KeyError):
                await commander.outcome(sent[0])


@pytest.mark.main_path
def test_the_programs_of_the_manual_are_as_printed(port):
    excerpt, retry, with_asyncio = blocks("commander", "python")
    assert excerpt in (Path(__file__).parent / "examples" / "commands.py").read_text()
    with broker(port):
        for program in (retry, retry, with_asyncio):
            run = [sys.executable, "-c", program.replace("1883", str(port))]
            assert subprocess.check_output(run, timeout=TIMEOUT_S) == b"dropped (no_subscriber)\n"


@pytest.mark.parametrize("shard", range(3))
def test_the_gap_of_a_shard_leaves_the_commands_for_the_others_pending(shard):
    devices = ["follower-1", *(f"device-{number}" for number in range(12))]
    event = {"event": "gap", "at_ms": 0, "client_id": None, "shard": shard, "shards": 3}
    gap = mqtt.MQTTMessage(topic=b"$events/gap/")
    gap.payload = json.dumps(event).encode()
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
    ended = []
    with closing(CommandJournal("commands.db", ended.append)) as journal, journal.transaction():
        for packet_id, device in enumerate([*devices, "$share/g/cmd/jobs"], 1):
            journal.add(OutgoingCommand(device, device, "cmd", b"", None))
            journal.mark_sent(device, packet_id)
        command_protocol.CommandProtocol(client, journal)._take_message(gap)
    at_home = {device for device in devices if home_of(device.encode(), 3) == shard}
    assert {status.device for status in ended} == at_home | {"$share/g/cmd/jobs"}
