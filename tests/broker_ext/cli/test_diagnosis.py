"""The commands that find a broken device, against a real broker process."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from broker_ext.cli.tables import Table
from broker_ext.wire import Connect, Subscribe, SubscribeFilter, encode
from tests.support.manual import blocks, sh
from tests.support.processes import run, serving

pytestmark = pytest.mark.thorough

DEVICE = "f81d4fae-7dec-11d0-a765-00a0c91e6bf6"


def connect(broker, client_id, version=4):
    client = broker.connect()
    client.sendall(encode(Connect(version, client_id.encode(), False, 0), version))
    assert client.recv(100)[0] == 0x20
    return client


def subscribe(client, topic_filter):
    client.sendall(encode(Subscribe(1, (SubscribeFilter(topic_filter, 1),))))
    assert client.recv(100)[0] == 0x90


@pytest.mark.campaign
def test_commands_name_the_problem_in_80_columns(tmp_path):
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0") as broker:
        assert "no client has a problem" in run("problems", *data).out
        connect(broker, "node-red", version=5).close()
        twins = [connect(broker, DEVICE) for _ in range(6)]
        subscribe(twins[-1], b"plant/hall-7/line-3/press-12/commands/#")
        run("publish", "plant/hall-7/line-3/press-12/commands/stop", "now", *data)
        printed = {
            command: run(*command.split(), *data).out
            for command in ("top --once", "problems", "sessions", f"session {DEVICE}")
        }
        missing = run("session", "node-red", *data)
        for twin in twins:
            twin.close()
    for command, out in printed.items():
        assert "5 takeovers in quick succession, from 127.0.0.1." in out, command
        assert DEVICE in out
        assert max(map(len, out.splitlines())) <= 80, out
    assert "no session expiry: node-red" in printed["top --once"]
    assert "sessions: 1 online (0 clean), 0 offline" in printed["top --once"]
    assert "address        127.0.0.1:" in printed[f"session {DEVICE}"]
    assert (missing.code, missing.err) == (1, "amqtt-durable: there is no session 'node-red'\n")
    assert "no Session Expiry Interval" in " ".join(missing.out.split())


def test_sessions_are_searched_and_counted(tmp_path):
    data = ("--data", str(tmp_path / "data"))

    def found(*arguments):
        rows = json.loads(run("sessions", *arguments, "--json", *data).out)["sessions"]
        return [row["client_id"] for row in rows]

    with serving(*data, "--bind", "127.0.0.1:0") as broker, connect(broker, "pump-1"):
        connect(broker, "pump-2").close()
        connect(broker, "valve").close()
        assert found("PUMP") == ["pump-1", "pump-2"]
        assert found("pump", "--state", "offline") == ["pump-2"]
        assert found("--user", "ann") == []
        assert run("sessions", "--count", *data).out == "sessions: 1 online (0 clean), 2 offline\n"


def test_a_published_file_survives_a_kill(tmp_path):
    data = ("--data", str(tmp_path / "data"))
    (tmp_path / "payload").write_bytes(b"\xff\x00\r\n")
    with serving(*data, "--bind", "127.0.0.1:0") as broker:
        with connect(broker, "device") as device:
            subscribe(device, b"cmd")
        assert "no online client subscribes" in run("publish", "other", "", *data).out
        assert run("publish", "cmd", *data).code == 2
        assert run("publish", "cmd/#", "1", *data).code == 1
        ended = run("publish", "cmd", "--file", str(tmp_path / "payload"), "--expiry", "1h", *data)
        assert ended.out == "published, and stored at offset 1\n"
    with serving(*data, "--bind", "127.0.0.1:0") as broker, broker.connect() as device:
        device.sendall(encode(Connect(4, b"device", False, 0)))
        assert device.makefile("rb").read(17).endswith(b"cmd\x00\x01\xff\x00\r\n")


names = st.text("ab/", min_size=1, max_size=60)


@example([["a" * 18, "b" * 21, "c", "d", "e" * 25]])
@given(st.lists(st.lists(names, min_size=5, max_size=5), max_size=4))
def test_a_table_fits_and_splits_no_name(rows):
    table = Table(("one", "two", "three", "four", "five"), rows, 80)
    for cells in rows:
        lines = table.lines(cells)
        assert max(map(len, lines)) <= 80
        assert set(cells) <= set(" ".join(lines).replace(";", "").split())


@pytest.mark.campaign
def test_commands_of_the_troubleshooting_page(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with serving("--bind", "127.0.0.1:0") as broker:
        with connect(broker, "device-7") as device:
            subscribe(device, b"cmd/device-7")
        first, test = blocks("troubleshooting", "sh")
        sh(first)
        sh(test)
