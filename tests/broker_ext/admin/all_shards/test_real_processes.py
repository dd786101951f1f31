"""The commands, the metrics and the health of a real `serve --shards`."""

import json
import signal
import urllib.error
import urllib.request

import pytest
from typer.testing import CliRunner

from broker_ext.admin.client import call
from broker_ext.cli import app
from tests.broker_ext.shards.served import client_id_on, served
from tests.support.device import Device
from tests.support.ports import HOST

pytestmark = pytest.mark.campaign

COUNT = 2
GROUP = "$share/workers/jobs/#"


def subscribe_and_leave(broker, client_id, topic_filter):
    with Device(broker.port, client_id) as device:
        device.subscribe(topic_filter)
    broker.wait_for(lambda: not call(broker.data, "session", client_id=client_id)["connected"])


def get(url):
    try:
        with urllib.request.urlopen(url, timeout=60) as response:  # noqa: S310 - the test's broker
            return response.status, response.read().decode()
    except urllib.error.HTTPError as refusal:
        with refusal:
            return refusal.code, refusal.read().decode()


@pytest.mark.nightly
def test_an_operator_sees_one_broker_and_the_shard_that_is_frozen(tmp_path):
    data, keys = tmp_path / "data", str(tmp_path / "keys")

    def command(*arguments):
        return CliRunner().invoke(app, [*arguments, "--data", str(data)])

    def shards():
        return call(data, "shards")["shards"]

    assert CliRunner().invoke(app, ["keygen", keys]).exit_code == 0
    devices = [client_id_on(shard, COUNT) for shard in range(COUNT)]
    with served(data, COUNT, "--admin", f"{HOST}:0", "--key-file", keys) as broker:
        for device in devices:
            subscribe_and_leave(broker, device, "jobs/1")
        subscribe_and_leave(broker, client_id_on(1, COUNT, "worker"), GROUP)
        published = command("publish", "jobs/1", "go", "--retain").stdout
        assert published == "published\nthe retained message was stored\n"
        broker.wait_for(lambda: call(data, "trace", topic="jobs/1")["counts"] == {"waits": 3})
        printed = {
            line: command(*line.split(), "--json").stdout
            for line in ("sessions", "groups", "trace jobs/1", "events", "retained", "history")
        }
        assert not [line for line, text in printed.items() if "$shard" in text or "shard/" in text]
        rows = json.loads(printed["sessions"])["sessions"]
        assert {row["client_id"]: row["waits"] for row in rows}.items() >= {
            (device, 1) for device in devices
        }
        assert [row["name"] for row in json.loads(printed["groups"])["groups"]] == [GROUP]
        assert GROUP in printed["trace jobs/1"]
        assert command("retained", "#", "--delete").stdout == "1 retained message deleted\n"
        broker.wait_for(lambda: call(data, "figures")["retained"] == 0)
        assert "no other key is needed" in command("rekey").stdout
        broker.wait_for(lambda: get(f"{broker.page}/health/ready")[0] == 200)
        assert command("health").exit_code == 0

        broker.send_signal(1, signal.SIGSTOP)
        try:
            assert "no answer from shard 1" in command("sessions").stderr
            assert command("publish", "jobs/1", "again").exit_code == 0
            broker.wait_for(lambda: shards()[1]["state"] == "down" and shards()[1]["lag"])
            status, report = get(f"{broker.page}/health/ready")
            assert (status, "shard 1 is down" in report) == (503, True)
            health = command("health")
            assert (health.exit_code, "failing shards: shard 1" in health.stdout) == (1, True)
            assert 'amqtt_durable_shard_up{shard="1"} 0.0' in get(f"{broker.page}/metrics")[1]
        finally:
            broker.send_signal(1, signal.SIGCONT)
        broker.wait_for(lambda: command("shards").exit_code == 0)
        broker.wait_for(lambda: call(data, "session", client_id=devices[1])["waits"] == 2)
        assert broker.stop() == 0
    forgotten = command("forget", "--anonymous", "--key-file", keys)
    assert forgotten.stdout.endswith("3 sessions deleted\n")


@pytest.mark.campaign
def test_the_restart_of_a_killed_shard_is_an_event(tmp_path):
    with served(tmp_path, COUNT) as broker:
        broker.kill(1)
        broker.wait_for(lambda: call(tmp_path, "events", kind="process_restarted")["events"])
        printed = CliRunner().invoke(app, ["events", "--data", str(tmp_path)]).stdout
        assert "UTC  The supervisor restarts shard 1: it was ended by signal 9." in printed
