"""`sessions`, `kick` and the other inspection commands, against a real broker process."""

import json
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from broker_ext.admin.client import call
from broker_ext.admin.errors import NoAnswer
from tests.support.processes import COMMAND, run, serving

pytestmark = pytest.mark.thorough

CONNECT = b"\x10\x19\x00\x04MQTT\x04\x00\x00\x3c\x00\x0dthermometer-1"
CONNACK = b"\x20\x02\x00\x00"


def connected(client: socket.socket) -> None:
    client.sendall(CONNECT)
    assert client.recv(4) == CONNACK


@pytest.mark.main_path
@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_sessions_are_listed_and_kicked(tmp_path: Path, store: str) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0", "--store", store) as broker:
        heads = " ".join(run("sessions", *data).out.split())
        assert heads == "client id state for backlog oldest size status"
        with broker.connect() as client:
            connected(client)
            ended = run("sessions", *data)
            assert ended.code == 0
            assert "thermometer-1  online" in ended.out
            assert "new persistent session" in run("session", "thermometer-1", *data).out
            told = json.loads(run("sessions", *data, "--json").out)
            assert told["more"] is False
            assert [row["client_id"] for row in told["sessions"]] == ["thermometer-1"]
            assert told["sessions"][0]["connected"] is True
            ended = run("kick", "thermometer-1", *data)
            assert (ended.code, ended.out) == (0, "disconnected\n")
            assert client.recv(1) == b""
        ended = run("kick", "thermometer-1", *data)
        assert (ended.code, ended.out) == (1, "it is not connected\n")
        told = [
            json.loads(line)
            for line in run("events", "thermometer-1", *data, "--json").out.splitlines()
        ]
        assert [event["kind"] for event in told] == ["connected", "disconnected"]
        assert told[1]["about"]["reason"] == "kicked"
        assert "disconnected by an operator" in run("events", *data).out


def test_figures_prints_the_metrics_as_text_and_json(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0") as broker, broker.connect() as client:
        connected(client)
        lines = dict(line.split(maxsplit=1) for line in run("figures", *data).out.splitlines())
        assert (lines["counts.connects"], lines["sessions_connected.durable"]) == ("1", "1")
        assert lines["writing"] == "True"
        assert json.loads(run("figures", *data, "--json").out)["connections"] == 1


def test_top_once_shows_the_totals_since_the_start(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0") as broker, broker.connect() as client:
        connected(client)
        client.sendall(b"\x32\x05\x00\x01a\x00\x01")
        assert client.recv(4) == b"\x40\x02\x00\x01"
        assert "1 connections, 1 published, 0 delivered" in run("top", "--once", *data).out


def test_groups_are_listed(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0") as broker, broker.connect() as client:
        connected(client)
        client.sendall(b"\x82\x0f\x00\x01\x00\x0a$share/g/t\x01")
        assert client.recv(5) == b"\x90\x03\x00\x01\x01"
        heads, row = run("groups", *data).out.splitlines()
        assert (
            " ".join(heads.split()) == "group kind connected stored backlog lag waiting in flight"
        )
        assert row.split() == ["$share/g/t", "persistent", "1", "1", "0", "0", "0", "0"]
        told = json.loads(run("groups", *data, "--json").out)
        assert ([g["name"] for g in told["groups"]], told["more"]) == (["$share/g/t"], False)


@pytest.mark.unix_socket
def test_a_missing_or_killed_broker_is_distinguished_from_a_frozen_broker(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    ended = run("sessions", *data)
    assert ended.code == 1
    assert ended.err == f"amqtt-durable: no broker is running on {tmp_path / 'data'}\n"
    with serving(*data, "--bind", "127.0.0.1:0") as broker:
        broker.process.send_signal(signal.SIGSTOP)
        with pytest.raises(NoAnswer):
            call(tmp_path / "data", "figures", timeout_s=0.5)
        broker.process.send_signal(signal.SIGCONT)
        assert call(tmp_path / "data", "figures")["connections"] == 0
        broker.signal(signal.SIGKILL)
        assert (tmp_path / "data" / "control.sock").exists()
        ended = run("kick", "nobody", *data)
        assert ended.code == 1
        assert "no broker is running on" in ended.err
    with serving(*data, "--bind", "127.0.0.1:0") as broker:
        assert call(tmp_path / "data", "figures")["connections"] == 0
        assert broker.signal(signal.SIGTERM) == 0
    assert not (tmp_path / "data" / "control.sock").exists()


def test_events_are_followed_and_logged_as_json(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0", "--log-format", "json") as broker:
        follower = subprocess.Popen(
            [*COMMAND, "events", "--follow", "--json", *data], stdout=subprocess.PIPE, text=True
        )
        try:
            assert follower.stdout is not None
            with broker.connect() as client:
                connected(client)
                followed = json.loads(follower.stdout.readline())
            assert json.loads(follower.stdout.readline())["kind"] == "disconnected"
        finally:
            follower.kill()
            follower.communicate()
        assert (followed["kind"], followed["client_id"]) == ("connected", "thermometer-1")
        broker.signal(signal.SIGTERM)
        lines = [json.loads(line) for line in broker.err.read().splitlines()]
    del followed["text"]  # the log has its own line
    assert followed in [line.get("event") for line in lines]


def test_a_message_is_traced_and_a_retained_one_deleted(tmp_path: Path) -> None:
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0") as broker, broker.connect() as client:
        connected(client)
        client.sendall(b"\x82\x08\x00\x01\x00\x03a/b\x01" + b"\x33\x08\x00\x03a/b\x00\x021")
        while not client.recv(100).endswith(b"\x40\x02\x00\x02"):
            pass
        for where in (("a/b",), ("1",), ("a/b", "1"), ("a/b", "--at", "0s")):
            ended = run("trace", *where, *data)
            assert "thermometer-1  in flight" in ended.out, ended
        assert json.loads(run("trace", "1", *data, "--json").out)["counts"] == {"under way": 1}
        assert run("trace", "a/b", *data, "--at", "1h").code == 1
        assert run("trace", "a/b", *data, "--at", "noon").code == 2
        assert run("retained", *data).out.splitlines()[1].split() == [
            "a/b",
            "1",
            "1",
            "thermometer-1",
            "-",
        ]
        assert run("retained", "--delete", *data).code == 2
        assert run("retained", "a/+", "--delete", *data).out == "1 retained message deleted\n"
        assert json.loads(run("retained", *data, "--json").out) == {"retained": [], "more": False}
