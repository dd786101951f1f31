"""`broker_ext.client` and the programs of its manual page, through kill, restore and pruning."""

import json
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, suppress
from itertools import islice

import paho.mqtt.client as mqtt
import pytest

from broker_ext.cli.demo.broker import free_ports
from broker_ext.client import (
    Follower,
    GenerationChanged,
    HistoryUnavailable,
    Refused,
    ResumeError,
)
from interop.support.checked_resume import (
    command,
    device_asks_for_its_state,
    program,
    publish,
    restore,
    running,
)
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(120)]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def wait_until_pruned():
    def is_empty():
        history = json.loads(command("figures", "--json"))["history"]
        return history["floor"] == history["head"]

    wait_until(is_empty)


def take(follower, count):
    return [message.payload for message in islice(follower, count)]


def rows(query):
    with closing(sqlite3.connect("readings.db")) as db, suppress(sqlite3.OperationalError):
        return [row[0] for row in db.execute(query)]
    return []


def test_the_client_library_imports_neither_amqtt_nor_the_store():
    code = "import sys, broker_ext.client; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert "paho" in loaded
    assert not {"amqtt", "storage", "lmdb", "aiosqlite"} & set(loaded)


def test_a_device_learns_what_became_of_its_session(tmp_path):
    with running(tmp_path) as broker:
        assert device_asks_for_its_state(broker) == "session: new"
        command("backup", "backup")
        publish(broker, b"open", topic="devices/7/cmd")
        broker.kill()
        broker.start()
        with program(broker, "device.py") as device:
            assert list(islice(device.stdout, 2)) == ["session: resumed\n", "open\n"]
        restore(broker)
        assert device_asks_for_its_state(broker) == "session: unchecked (409 generation-changed)"
        command("forget", "device-7")
        assert device_asks_for_its_state(broker) == "session: reset (410 deleted)"


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("policy", "told"), [("reset", "reset (410 max_age)"), ("skip", "gap (410 history-pruned)")]
)
def test_a_device_learns_that_its_messages_were_deleted(tmp_path, policy, told):
    with running(tmp_path, max_age=2, on_history_pruned=policy) as broker:
        device_asks_for_its_state(broker)
        publish(broker, b"open", topic="devices/7/cmd")
        wait_until_pruned()
        assert device_asks_for_its_state(broker) == f"session: {told}"


@pytest.mark.campaign
def test_the_backend_survives_a_kill_before_its_first_row_and_ends_at_a_409(tmp_path):
    with running(tmp_path) as broker:
        with program(broker, "backend.py"):
            wait_until(lambda: rows("SELECT position FROM progress"))
        publish(broker, b"one")
        with program(broker, "backend.py") as backend:
            wait_until(lambda: rows("SELECT payload FROM readings") == [b"one"])
            publish(broker, b"two", qos=0)
            wait_until(lambda: rows("SELECT payload FROM readings") == [b"one", b"two"])
            command("backup", "backup")
            restore(broker)
            assert backend.wait(TIMEOUT_S) == 1
            assert "GenerationChanged: 409 generation-changed" in backend.stdout.read()


@pytest.mark.parametrize("store", ["sqlite", "lmdb"])
def test_a_follower_gets_each_message_once_across_a_kill(tmp_path, store):
    payloads = [b"%d" % n for n in range(300)]
    with running(tmp_path, store=store) as broker, Follower("sensors/#", port=broker.port) as got:
        publish(broker, *payloads[:250])
        first = take(got, 20)
        broker.kill()
        broker.start()
        publish(broker, *payloads[250:])
        assert first + take(got, 280) == payloads


def test_a_follower_resumes_from_its_position_and_invalid_starts_are_refused(tmp_path):
    with running(tmp_path) as broker:
        publish(broker, b"a", b"b", b"c")
        with Follower("sensors/#", port=broker.port, previous=2) as follower:
            start = follower.position
        with Follower("sensors/#", port=broker.port, position=start) as follower:
            assert take(follower, 2) == [b"b", b"c"]
            forged = [("position", "99"), ("generation", "mine")]
            for qos, offset in ((0, 3), (1, 4)):
                publish(broker, b"d", qos=qos, pairs=forged)
                assert next(follower).position == (start.generation, offset)
        with pytest.raises(GenerationChanged, match="409 position-ahead"):
            next(Follower("sensors/#", port=broker.port, position=(start.generation, 99)))
        with pytest.raises(ResumeError, match="400 previous-count-too-large"):
            next(Follower("sensors/#", port=broker.port, previous=10**6))


@pytest.mark.campaign
def test_a_follower_raises_410_after_pruning(tmp_path):
    with running(tmp_path, max_age=1) as broker:
        with Follower("sensors/#", port=broker.port) as follower:
            start = follower.position
        publish(broker, b"lost")
        wait_until_pruned()
        broker.kill()  # the newest messages are in memory, too
        broker.start()
        with pytest.raises(HistoryUnavailable) as raised:
            next(Follower("sensors/#", port=broker.port, position=start))
        assert (raised.value.code, raised.value.details) == (410, {"position": "0", "floor": "1"})


def test_one_denied_filter_is_an_error(tmp_path):
    acl = {"acl": {"anonymous": ["sensors/#"]}, "publish_acl": {"anonymous": []}}
    plugins = {"amqtt.plugins.topic_checking.TopicAccessControlListPlugin": acl}
    with running(tmp_path, plugins) as broker, pytest.raises(Refused, match="'secret/#'"):
        next(Follower(["sensors/#", "secret/#"], port=broker.port))


def test_stop_ends_a_follower_that_cannot_reach_its_broker(caplog):
    follower = Follower("sensors/#", port=free_ports(1)[0])
    thread = threading.Thread(target=list, args=[follower], daemon=True)
    thread.start()
    wait_until(lambda: "cannot reach the broker" in caplog.text)
    follower.stop()
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()


def test_wrong_arguments_are_named():
    with pytest.raises(ValueError, match="topic filter"):
        Follower("a/#/b")
    with pytest.raises(ValueError, match="MQTTv5"):
        Follower("a", client=mqtt.Client(mqtt.CallbackAPIVersion.VERSION2))
