"""`${NAME}` in the YAML, under `serve` and under `amqtt -c`."""

import os
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import yaml
from amqtt.broker import Broker
from amqtt.errors import PluginError

from broker_ext import wire
from broker_ext.config.yaml_file import our_options, read_config
from tests.broker_ext.access.deployment import printed
from tests.support.ports import free_port
from tests.support.processes import COMMAND
from tests.support.waiting import wait_until

HEAD = "plugins:\n  broker_ext.DurableSessionPlugin:\n"
ON = f"{HEAD}    expand_env: true\n"


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("UNSET", raising=False)


def read(text):
    Path("broker.yaml").write_text(text)
    return read_config(Path("broker.yaml"))


@pytest.mark.parametrize(
    ("written", "variable", "value"),
    [
        ("${X}", "text", "text"),
        ("${X}", "20", 20),
        ("${X}", "1.5", 1.5),
        ("${X}", "off", False),
        ("${X}", "20\n", 20),
        ("a/${X}/b", "site-7\r\n", "a/site-7/b"),
        ("${X}", "0042", "0042"),
        ("${X}", "10:42:07", "10:42:07"),
        ("'${X}'", "20", "20"),
        ("${X}${X}", "20", "2020"),
        ("${X}", "null", "null"),
        ("${X}", "2026-01-01", "2026-01-01"),
        ("${X}", "a: [b] # c\nd: e", "a: [b] # c\nd: e"),
        ("${X}", "${X}", "${X}"),
        ("${X:-7}", "", 7),
        ("${UNSET:-a:b}/${X:-c}", "d", "a:b/d"),
        ("'${UNSET:-}'", "", ""),
        ("$${X} $X $$X $share/g/$SYS", "d", "${X} $X $$X $share/g/$SYS"),
        ("['${X}', {'${X}': '${X}'}]", "d", ["d", {"${X}": "d"}]),
        ("\n      - ${UNSET:-}\n      - ${X}", "d", ["d"]),
        ("[&a '$${X} ${X}', *a]", "d", ["${X} d", "${X} d"]),
    ],
)
def test_references_are_expanded_to_typed_values(monkeypatch, written, variable, value):
    monkeypatch.setenv("X", variable)
    found = our_options(read(f"{ON}    option: {written}\n"))["option"]
    assert (found, type(found)) == (value, type(value))


def test_an_empty_default_leaves_the_option_out():
    assert "max_inflight" not in our_options(read(f"{ON}    max_inflight: ${{UNSET:-}}\n"))


@pytest.mark.parametrize(
    ("written", "variable", "told"),
    [
        ("${UNSET}", "", "broker.yaml:4: the environment variable UNSET is not set"),
        ("${X}", "", "broker.yaml:4: the environment variable X is empty"),
        ("${X", "a", "broker.yaml:4: a reference is"),
        ("${X:?missing}", "a", "broker.yaml:4: a reference is"),
        ("${UNSET:-${X}}", "a", "broker.yaml:4: a reference is"),
        ("${X}", "\n", "broker.yaml:4: the environment variable X is empty"),
        ("[${X}]", "a", "put .{NAME} in quotes"),
    ],
)
def test_an_invalid_reference_is_reported_with_its_line(monkeypatch, written, variable, told):
    monkeypatch.setenv("X", variable)
    with pytest.raises(ValueError, match=told):
        read(f"{ON}    option: {written}\n")


def test_references_are_plain_text_only_if_expand_env_is_false(monkeypatch):
    monkeypatch.setenv("X", "replaced")
    text = f"{HEAD}    data: ${{X}}/$${{UNSET}}\n"
    with pytest.raises(ValueError, match=r"^broker\.yaml:3: .* would be used as plain text"):
        read(text)
    text += "    expand_env: false\n"
    assert read(text) == yaml.safe_load(text)


async def test_an_embedded_broker_refuses_expand_env():
    config = yaml.safe_load(f"{ON}    data: ${{X}}\n")
    with pytest.raises(PluginError, match=r"a program reads os\.environ itself"):
        Broker(config)


@contextmanager
def started(arguments, **variables):
    """Run `python -m ...` with further variables. Its output goes to the file `log`."""
    with Path("log").open("w") as log:
        environment = {**os.environ, **variables}
        process = subprocess.Popen(
            [sys.executable, *arguments], env=environment, stdout=log, stderr=log
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


SERVE = (*COMMAND[1:], "serve", "--admin", "off", "--config", "broker.yaml")
SCRIPT = ("-m", "amqtt.scripts.broker_script", "-c", "broker.yaml")


def connack(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port), 5) as client:
        client.sendall(wire.encode(wire.Connect(4, b"device")))
        return client.recv(4)
    return b""


@pytest.mark.thorough
@pytest.mark.parametrize("arguments", [SERVE, SCRIPT], ids=["serve", "amqtt"])
def test_the_example_of_the_manual_serves(arguments):
    Path("broker.yaml").write_text(printed("configuration", "environment.yaml"))
    port = free_port()
    with started(arguments, MQTT_PORT=str(port), DATA_DIR="elsewhere", MAX_INFLIGHT="7") as broker:
        wait_until(lambda: broker.poll() is not None or connack(port))
        assert connack(port) == b"\x20\x02\x00\x00", Path("log").read_text()
    assert {path.name for path in Path().iterdir()} == {"broker.yaml", "log", "elsewhere"}


@pytest.mark.thorough
def test_amqtt_c_refuses_a_reference_in_the_options_of_another_plugin():
    other = "  amqtt.plugins.authentication.FileAuthPlugin:\n    password_file: ${X}\n"
    Path("broker.yaml").write_text(f"listeners: {{default: {{bind: '127.0.0.1:0'}}}}\n{ON}{other}")
    with started(SCRIPT, X="passwd") as broker:
        assert broker.wait(30) == 1
    assert (
        "'plugins' has a reference elsewhere: use `amqtt-durable serve" in Path("log").read_text()
    )
