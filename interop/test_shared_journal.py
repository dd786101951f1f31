"""Several `Commander`s on one journal file: scripts, forks, replies, upgrades and usage errors.

A commander sends a backend's commands to devices, and keeps them with their outcomes in a SQLite
file, the journal. Of the commanders that share a journal, only one connects to the broker at a
time.
"""

import asyncio
import socket
import sqlite3
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import paho.mqtt.client as mqtt
import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from broker_ext.client import AsyncCommander, CommandConflict, Commander, JournalError, Refused
from broker_ext.client.command_protocol import FILTERS, CommandProtocol
from broker_ext.client.journal_file import FORMAT, JournalFile
from interop.support.commander import (
    broker,
    closing_at_once,
    outcome,
    subscribe_and_leave,
    wait_until_accepted,
)
from interop.support.fleet import FleetDevice, running
from tests.releases.record import unpack
from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(120)]


@pytest.fixture(autouse=True)
def port(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return free_port()


def run_script(port, text, prelude=""):
    start = f"from broker_ext.client import Commander\nbackend = Commander('j.db', port={port})\n"
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", prelude + start + text]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


@pytest.mark.parametrize("block", ["with backend: ", ""], ids=["closed", "left open"])
def test_a_script_has_sent_its_command_when_it_ends(port, block):
    with broker(port):
        device = subscribe_and_leave(port, 1)
        run_script(port, f"{block}backend.send('dev-1', 'open', id='a')")
        with running([device]):
            wait_until(lambda: device.seen == {"a": 1})


def test_closing_without_a_broker_warns_and_keeps_the_command(port, caplog):
    with closing_at_once("j.db", port=port) as commander:
        sent = commander.send("nobody", "open")
    assert "closing with 1 command(s) that the broker has not acknowledged" in caplog.text
    with broker(port), Commander("j.db", port=port) as commander:
        assert outcome(commander, sent) == "dropped (no_subscriber)"


def test_commanders_share_a_journal_and_the_second_takes_over(port, caplog):
    with broker(port), Commander("j.db", port=port) as first:
        device = subscribe_and_leave(port, 1)
        queued, forgotten = first.send("dev-1", "open"), first.send("dev-1", "close")
        wait_until_accepted(first)
        with ThreadPoolExecutor() as pool, Commander("j.db", port=port) as second:
            waiting = pool.submit(outcome, second, forgotten)
            wait_until_accepted(second)
            first.forget(forgotten)
            assert isinstance(waiting.exception(), KeyError)
            first.close()
            with running([device]):
                assert outcome(second, queued) == "delivered"
    assert caplog.messages == []


FORKS = """
import os
for n in range(4):
    if os.fork() == 0:
        with backend:
            print(backend.outcome(backend.send('dev-1', '', id=n), 30), flush=True)
        os._exit(0)
    os.wait()
    print(backend.outcome(n, 30), flush=True)
parent_is_gone, parent_lives = os.pipe()
if os.fork() == 0:
    os.close(parent_lives)
    os.read(parent_is_gone, 1)
    print(backend.outcome(backend.send('dev-1', '', id=4), 30), flush=True)
os._exit(0)
"""


def test_a_forked_child_sends_beside_its_parent_and_after_its_death(port):
    with broker(port), running([device := FleetDevice(1, port, qos=2)]):
        wait_until(lambda: device.is_subscribed)
        assert run_script(port, FORKS) == ["delivered"] * 9
        wait_until(lambda: device.seen == dict.fromkeys("01234", 1))


def test_many_may_create_a_journal_at_once_and_one_gets_the_connection_lock():
    with ThreadPoolExecutor(8) as pool:
        files = list(pool.map(JournalFile, ["j.db"] * 8))
    assert [file.try_connection_lock() for file in files] == [True] + [False] * 7
    for file in files:
        file.release_connection_lock()
        file.close()


def subscribe_without_identifier(protocol, *_):
    protocol._filters = [*FILTERS, "$events/disconnected/#"]
    protocol._client.subscribe([(name, 1) for name in protocol._filters])


@pytest.mark.parametrize("journal_format", [1, 2, 3, 4])
def test_a_journal_of_each_release_keeps_its_commands(port, tmp_path, caplog, journal_format):
    unpack(f"commands/{journal_format}", tmp_path)
    with broker(port), running([device := FleetDevice(1, port, qos=2)]):
        wait_until(lambda: device.is_subscribed)
        with pytest.MonkeyPatch.context() as patch:  # subscribe as those releases did
            patch.setattr(CommandProtocol, "_send_subscribe", subscribe_without_identifier)
            with Commander("makes-the-session.db", port=port) as commander:
                wait_until_accepted(commander)
        with Commander("commands.db", port=port) as commander:
            for one in commander.commands():
                commander.send("dev-1", one.id, id=one.id)
            with pytest.raises(CommandConflict):
                commander.send("dev-1", "another payload", id="queued")
            outcome(commander, "queued")
            assert [(one.id, str(one), one.in_flight) for one in commander.commands()] == [
                ("delivered", "delivered", False),
                ("dropped", "unknown (session_reset)", True),
                ("unknown", "unknown (gap)", False),
                ("accepted", "pending", False),
                ("sent", "delivered", False),
                ("queued", "delivered", False),
            ]
        wait_until(lambda: device.seen == {"sent": 1, "queued": 1})
    assert caplog.messages == []


def test_a_journal_of_a_later_release_is_refused(port):
    JournalFile("j.db").close()
    with closing(sqlite3.connect("j.db")) as db:
        db.execute(f"PRAGMA user_version = {FORMAT + 1}")
    with pytest.raises(JournalError, match="newer release"):
        Commander("j.db", port=port)


def test_an_mqtt_3_reply_names_the_id_in_its_topic(port):
    door = Device(port, "door")
    door.paho.manual_ack_set(True)
    with broker(port), door, Commander("j.db", port=port, replies="replies/#") as commander:
        door.subscribe("cmd/door")
        for name in "ab":
            commander.send("door", "open", id=name, response_topic=f"replies/door/{name}")
        door.take(2)
        door.deliver("replies/other/b", "on another topic")
        door.deliver("replies/door/a", "opened")
        assert commander.reply("a", TIMEOUT_S) == b"opened"
        replies = [(str(one), one.reply) for one in commander.commands()]
        assert replies == [("pending", b"opened"), ("pending", None)]


def test_the_first_reply_on_the_response_topic_is_kept_while_the_backend_is_offline(port):
    def answer(client, _userdata, command):
        reply = Properties(PacketTypes.PUBLISH)
        reply.CorrelationData = command.properties.CorrelationData
        right = command.properties.ResponseTopic
        for topic, payload in (("replies/other", "wrong"), (right, ""), (right, "second")):
            published.append(client.publish(topic, payload, qos=1, properties=reply))

    published = []
    with broker(port):
        device = subscribe_and_leave(port, 1)
        device.client.on_message = answer
        with Commander("j.db", port=port, replies="replies/+") as commander:
            sent = commander.send("dev-1", "open", response_topic="replies/dev-1")
        with running([device]):
            wait_until(lambda: sum(one.is_published() for one in published) == 3)
        with Commander("j.db", port=port, replies="replies/+") as commander:
            assert commander.reply(sent, TIMEOUT_S) == b""
            lost = commander.send("nobody", "open", response_topic="replies/nobody")
            assert commander.reply(lost, TIMEOUT_S) is None
            assert commander.status(sent).reply == b""


# ---------------------------------------------------------------------------------------- mistakes


@pytest.mark.parametrize("field", ["device", "topic", "payload", "response_topic"])
def test_an_id_cannot_name_a_different_command_even_after_its_outcome(port, field):
    command = {"device": "dev-1", "payload": "open", "id": "a"}
    with Commander("j.db", port=port, replies="other") as commander:
        ended = commander.outcome(commander.send(**command, expiry=0.001), TIMEOUT_S)
        commander.send(**command, expiry=600)
        with pytest.raises(CommandConflict, match=f"'a'.* different {field.replace('_', ' ')}"):
            commander.send(**{**command, field: "other"})
        assert commander.commands() == [ended]


@pytest.mark.parametrize("key", [0, 2**70, uuid.UUID(int=17)])
def test_an_integer_or_a_uuid_is_the_same_id_as_its_text(port, key):
    with Commander("j.db", port=port) as commander:
        assert commander.send("dev-1", "", id=key) == commander.send("dev-1", "", id=str(key))
        assert commander.commands() == [commander.status(key)]
        commander.forget(key)
        assert commander.commands() == []


@pytest.mark.parametrize("payload", [{"open": object()}, None])
def test_a_payload_of_the_wrong_type_is_named(port, payload):
    with Commander("j.db", port=port) as commander, pytest.raises(TypeError, match="payload must"):
        commander.send("dev-1", payload)


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ({"receipts": []}, "no receipts for 'cmd/dev-1'"),
        ({"receipts": ["jobs/#", "cmd/dev-2"]}, "no receipts for 'cmd/dev-1'"),
        ({"access": {"allow_anonymous": True, "acl_file": "acl"}}, "topic read $events/#"),
    ],
)
def test_a_broker_that_sends_no_receipts_causes_one_warning(port, caplog, options, warning):
    Path("acl").write_text("topic readwrite #\n")
    with broker(port, **options), Commander("j.db", port=port) as commander:
        for device in ("dev-2", "dev-1", "dev-1") if options.get("receipts") else ("dev-1",) * 2:
            commander.send(device, "open")
    (message,) = caplog.messages
    assert warning in message


def test_a_second_journal_under_one_client_id_causes_a_warning(port, caplog):
    with broker(port):
        for journal in ("one.db", "one.db", "two.db"):
            with Commander(journal, port=port) as commander:
                wait_until_accepted(commander)
    (message,) = caplog.messages
    assert "two.db is new, but the client id 'commander' already has a session" in message


def test_a_command_is_unknown_after_a_second_journal_has_taken_its_receipt(port, caplog):
    with broker(port):
        device = subscribe_and_leave(port, 1)
        with Commander("one.db", port=port) as commander:
            sent = commander.send("dev-1", "open")
            wait_until_accepted(commander)
        with running([device]), Commander("two.db", port=port) as commander:
            assert outcome(commander, commander.send("dev-1", "close")) == "delivered"
            wait_until_accepted(commander)
        with Commander("one.db", port=port) as commander:
            assert outcome(commander, sent) == "unknown (backend_reset)"
            wait_until_accepted(commander)
    assert "another journal has used the client id 'commander'" in caplog.text


def is_queued(journal):
    return journal._queue_lock._db.in_transaction


def test_a_waiting_writer_precedes_the_next_transaction_of_the_current_writer(monkeypatch):
    monkeypatch.setattr("broker_ext.client.journal_file.QUEUE_S", TIMEOUT_S)
    order = []

    def write(file):
        with file.transaction(writes=True):
            order.append(file)

    with (
        closing(JournalFile("j.db")) as looping,
        closing(JournalFile("j.db")) as waiting,
        ThreadPoolExecutor() as pool,
    ):
        with looping.transaction(writes=True):
            pool.submit(write, waiting)
            wait_until(lambda: is_queued(waiting))
        write(looping)
    assert order == [waiting, looping]


MASTER_THAT_NEVER_YIELDS = """
import os, time
time.sleep(0.1)
if os.fork() == 0:
    print(backend.outcome(backend.send('nobody', ''), 30).state, flush=True)
    os._exit(0)
monkey.get_original('os', 'waitpid')(-1, 0)
print(backend.outcome(backend.send('nobody', ''), 30).state)
"""


def test_a_worker_of_a_preloaded_gevent_server_sends_commands(port):
    patch = "from gevent import monkey; monkey.patch_all()\n"
    with broker(port):
        assert run_script(port, MASTER_THAT_NEVER_YIELDS, patch) == ["dropped", "dropped"]


def test_a_journal_does_not_trust_the_session_of_another_client_id(port, caplog):
    with broker(port):
        subscribe_and_leave(port, 1)
        for n, name in enumerate(["one", "two", "one"]):
            client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, protocol=mqtt.MQTTv5)
            with Commander("j.db", port=port, client=client) as commander:
                commander.send("dev-1", "open", id=n)
                if n:
                    assert outcome(commander, n - 1) == "unknown (backend_reset)"
    assert "has changed from 'two' to 'one'" in caplog.text


def test_the_commander_of_a_deleted_journal_does_not_block_the_new_journal(port):
    with broker(port), Commander("j.db", port=port) as old:
        wait_until_accepted(old)
        for name in ("j.db", "j.db-wal", "j.db-shm"):
            Path(name).unlink()
        with Commander("j.db", port=port) as new:
            sent = new.send("nobody", "open")
            assert outcome(new, sent) == "dropped (no_subscriber)"
            with pytest.raises(Refused, match="replaced by another file"):
                outcome(old, old.send("nobody", "open"))
            old.close(timeout=0)  # must not delete the write-ahead log of the new journal
            assert run_script(port, "print(*[c.id for c in backend.commands()])") == [sent]


def test_a_refusal_includes_the_explanation_of_the_broker(port):
    with (
        broker(port, access={"allow_anonymous": True, "client_ids": {"*": ["dev-*"]}}),
        Commander("j.db", port=port) as commander,
        pytest.raises(Refused, match=r"Not authorized \(client_ids does not permit"),
    ):
        wait_until_accepted(commander)


def test_a_command_does_not_wait_for_a_delayed_tcp_acknowledgement(port):
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "backend", protocol=mqtt.MQTTv5)
    with broker(port), Commander("j.db", port=port, client=client) as commander:
        wait_until_accepted(commander)
        assert client.socket().getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


@pytest.mark.parametrize("expiry", [[60], True])
def test_an_expiry_of_the_wrong_type_is_named(port, expiry):
    with Commander("j.db", port=port) as commander, pytest.raises(TypeError, match="expiry must"):
        commander.send("dev-1", "open", expiry=expiry)


@pytest.mark.campaign
@pytest.mark.parametrize("is_recent", [True, False])
def test_one_takeover_by_the_commanders_own_late_connect_is_tolerated(port, monkeypatch, is_recent):
    """After an outage, the network delivers an abandoned CONNECT later than the next CONNECT."""
    if not is_recent:
        monkeypatch.setattr("broker_ext.client.connection.LATE_CONNECT_S", 0)

    def deliver_late():
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as late:
            late.sendall(connect)
            assert late.recv(1) == b"\x20"  # CONNACK

    with (
        socket.create_server(("127.0.0.1", port)) as outage,
        closing_at_once("j.db", port=port, keepalive=1) as commander,
    ):
        with outage.accept()[0] as abandoned, abandoned.makefile("rb") as stream:
            outage.close()
            connect = stream.read()
        commander._process._client._keepalive = 60  # no further attempt may time out
        with broker(port):
            wait_until_accepted(commander)
            if is_recent:
                deliver_late()
                wait_until_accepted(commander)
            deliver_late()
            with pytest.raises(Refused, match="client id"):
                wait_until_accepted(commander)


def test_a_port_given_as_text_is_named(port):
    with pytest.raises(TypeError, match="port must be an integer"):
        Commander("j.db", port=str(port))


async def test_waiting_for_a_reply_that_was_not_requested_is_an_error(port):
    async with AsyncCommander("j.db", port=port) as other:
        with Commander("j.db", port=port) as commander:
            sent = commander.send("dev-1", "open")
            with pytest.raises(ValueError, match="no response_topic"):
                commander.reply(sent, 0)
            with pytest.raises(ValueError, match="no response_topic"):
                await asyncio.wait_for(other.reply(sent), TIMEOUT_S)
            commander.forget(sent)
            with pytest.raises(KeyError):
                commander.reply(sent, 0)
