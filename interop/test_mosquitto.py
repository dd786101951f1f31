"""The bridge recipes of the manual, as printed, with a real Mosquitto.

The marker ``campaign`` keeps a slow test out of a plain ``pytest`` run.
"""

import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from broker_ext.config.settings import Settings
from interop.support.clients import client
from interop.support.mosquitto import mosquitto, needs_mosquitto, printed, subscribe
from tests.support.manual import sh
from tests.support.ports import free_port
from tests.support.processes import serving
from tests.support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.thorough, needs_mosquitto]


def test_a_device_moves_and_misses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    old = free_port()
    with mosquitto(old):
        with client(old, device="device-7") as device:
            subscribe(device, "devices/7/#")
        with client(old) as publisher:
            publish(publisher, "before")
            publisher.publish("news", "retained", qos=1, retain=True).wait_for_publish(TIMEOUT_S)
    with (
        serving("--bind", "127.0.0.1:0", "--admin", "off") as broker,
        mosquitto(old, printed("Mirror", "conf", broker.port, old)),
        client(old) as publisher,
        client(broker.port) as reader,
    ):
        subscribe(reader, "news")
        assert reader.got.get(timeout=TIMEOUT_S) == ("news", b"retained")
        sh(printed("Migrate", "sh", broker.port, old))
        publish(publisher, "while it is away")
        with client(old, device="device-7") as device:
            assert [next_of(device), next_of(device)] == [b"before", b"while it is away"]
        with client(broker.port, device="device-7") as device:
            assert next_of(device) == b"while it is away"
            publish(publisher, "after it has moved")
            assert next_of(device) == b"after it has moved"
            subscribe(publisher, "answers")
            device.publish("answers", "here", qos=1)
            assert next_of(publisher) == b"here"


def send(port, topic, payloads):
    with client(port) as publisher:
        for sent in [publisher.publish(topic, payload, qos=2) for payload in payloads]:
            sent.wait_for_publish(TIMEOUT_S)


@pytest.mark.nightly
@pytest.mark.parametrize(("recipe", "qos"), [("Mirror", 1), ("Mirror", 2), ("To Mosquitto", 2)])
def test_a_recipe_neither_loses_nor_loops_when_either_side_restarts(
    recipe, qos, tmp_path, monkeypatch
):
    """Each backlog is longer than Mosquitto's default queue."""
    monkeypatch.chdir(tmp_path)
    ours, theirs = free_port(), free_port()
    conf = printed(recipe, "conf", ours, theirs).replace("both 1", f"both {qos}")
    arguments = ["--bind", f"127.0.0.1:{ours}"]
    if recipe != "Mirror":
        config = printed(recipe, "yaml", ours, theirs)
        Path("broker.yaml").write_text(config.replace("hub.example.org", "127.0.0.1"))
        arguments += ["--config", "broker.yaml"]
    up, down = ([b"%s %d" % (way, n) for n in range(1100)] for way in (b"up", b"down"))

    def round_trip(mark):
        """Return when both directions have carried all that was sent before."""
        for source, topic, target in ((theirs, "commands/m", ours), (ours, "telemetry/m", theirs)):
            with client(target) as reader, client(source) as publisher:
                subscribe(reader, topic)
                publisher.publish(topic, mark, qos=2, retain=True)
                while next_of(reader) != mark:
                    pass

    with ExitStack() as our_side, ExitStack() as their_side:
        broker = our_side.enter_context(serving(*arguments))
        their_side.enter_context(mosquitto(theirs, conf))
        for port in (ours, theirs):
            with client(port, device="audit") as audit:
                subscribe(audit, "+/7")
        round_trip(b"connected")

        their_side.close()
        send(ours, "telemetry/7", up)
        their_side.enter_context(mosquitto(theirs, conf))
        round_trip(b"Mosquitto is back")

        broker.signal(signal.SIGTERM)
        send(theirs, "commands/7", down)
        our_side.enter_context(serving(*arguments))
        round_trip(b"this broker is back")

        for port in (ours, theirs):
            send(port, "end/7", [b"%d" % port])
            with client(port, device="audit") as audit:
                got = list(iter(partial(next_of, audit), b"%d" % port))
            got = [payload for payload in got if not payload.isdigit()]
            if qos == 1 and port == theirs:
                # This broker may have stopped before it read Mosquitto's last PUBACKs.
                again = len(got) - len(up + down)
                assert again <= Settings().max_inflight
                assert got == up + down + up[len(up) - again :]
            else:
                assert got == up + down


def publish(one: Any, payload: str) -> None:
    one.publish("devices/7/do", payload, qos=1).wait_for_publish(TIMEOUT_S)


def next_of(one: Any) -> bytes:
    payload: bytes = one.got.get(timeout=TIMEOUT_S)[1]
    return payload
