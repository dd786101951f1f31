"""`filters` and `max_delivery_attempts` in the configuration of a real broker."""

import json
import signal
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from broker_ext.admin.client import call
from broker_ext.wire import Connack, Connect, Decoder, Publish, encode
from tests.support.device import Device
from tests.support.processes import Serving, run, serving
from tests.support.publishers import publish

pytestmark = pytest.mark.thorough


def broker(tmp_path: Path, store: str, options: str) -> AbstractContextManager[Serving]:
    config = tmp_path / "broker.yaml"
    config.write_text(f"plugins:\n  broker_ext.DurableSessionPlugin:\n{options}")
    data = ("--data", str(tmp_path / "data"), "--store", store, "--durability", "os")
    return serving("--config", str(config), "--bind", "127.0.0.1:0", *data)


FILTERS = """\
    filters:
      dash/#: {keep: latest}
      brief/+: {expire_after: 0.001}
"""


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_keep_latest_and_expire_after_apply_to_a_backlog_after_a_kill(
    tmp_path: Path, store: str
) -> None:
    # Without retain_for, compaction would count some of the drops before the kill.
    options = FILTERS + "    retain_for: 1h\n"
    with broker(tmp_path, store, options) as process:
        with Device(process.port, "dashboard") as client:
            client.subscribe("dash/#")
            client.subscribe("log")
            client.subscribe("brief/+")
        publish(process, "dash/a", *[b"a%d" % n for n in range(300)])
        publish(process, "log", b"1", b"2")
        publish(process, "brief/x", b"too late")
        publish(process, "dash/b", *[b"b%d" % n for n in range(300)])
        process.signal(signal.SIGKILL)
    with broker(tmp_path, store, options) as process:
        with Device(process.port, "dashboard") as client:
            assert client.session_present
            assert client.take(4) == [b"a299", b"1", b"2", b"b299"]
            assert client.is_quiet()
        counts = call(tmp_path / "data", "figures")["counts"]
        assert (counts["superseded"], counts["expired_messages"]) == (598, 1)


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_a_message_becomes_a_dead_letter_after_max_delivery_attempts(
    tmp_path: Path, store: str
) -> None:
    with broker(tmp_path, store, "    max_delivery_attempts: 2\n") as process:
        with Device(process.port, "device") as client:
            client.subscribe("t")
        publish(process, "t", b"poison", b"good")
        for _ in range(2):
            assert first_payload(process) == b"poison"
        with Device(process.port, "device") as client:
            assert client.take(1) == [b"good"]
            assert client.is_quiet()
        data = ("--data", str(tmp_path / "data"))
        ended = run("outbox", "dead-letters", "--json", *data)
        assert ended.code == 0, ended.err
        assert "UNDELIVERABLE" in ended.out.upper()
        assert "poison" not in ended.out
        assert json.loads(ended.out)


def first_payload(process: Serving) -> bytes:
    """Connect as the device, and close at the first message without acknowledging it."""
    decoder = Decoder(server=False)
    with process.connect() as client:
        client.sendall(encode(Connect(4, b"device", False)))
        while True:
            for packet in decoder.feed(client.recv(65_536)):
                if isinstance(packet, Publish):
                    return packet.payload
                assert isinstance(packet, Connack)
