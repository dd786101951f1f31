"""The programs of `examples/` run as they are, with the configuration that they print."""

import os
import re
import shutil
import socket
import sys
import textwrap
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from typer.testing import CliRunner

from broker_ext.cli import app
from interop.portable import is_listening
from interop.support.clients import client
from interop.support.sqlite import rows
from interop.support.webhook import SECRET, post_alert
from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.processes import background, executed, serving
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.campaign

EXAMPLES: Final = Path(__file__).parent / "examples"
USERS: Final = """\
alice:$7$101$Jje/2SAr5WJN6jZA$0VzzCrA37c5PtaWv3TbUnegMHEZQN9JSnKOcMb2/85EUnb4NiJqexCP2JWF6JoLO7nAU3QPgkfBZ+bD7Tqi+zQ==
bob:$7$101$GCZe26ASYj5Cx/aw$+ZmtRgQ5mgPXmkKb4qR8g8xqj2+YSvCjE6g1P/5aGBmXy/vpDGg7WiiWFqxZvJBnvNFxb2i+K1FTC1OHsHMt4g==
"""
"""What `mosquitto_passwd` 2.0.11 wrote: "open sesame" and "bobbob"."""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The examples, where a user would have them."""
    shutil.copytree(EXAMPLES, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return tmp_path


def printed(program: str, **changes: str) -> dict[str, Any]:
    """Return the plugin configuration in an example's docstring, with text replacements."""
    text = (EXAMPLES / program).read_text()
    block = re.search(r"^    plugins:\n(?:      .*\n)+", text, re.MULTILINE)
    assert block is not None
    config = textwrap.dedent(block[0])
    for old, new in changes.items():
        assert old in config
        config = config.replace(old, new)
    plugins: dict[str, Any] = yaml.safe_load(config)["plugins"]
    return plugins


def serve(plugins: dict[str, Any]) -> Any:
    Path("broker.yaml").write_text(yaml.safe_dump({"plugins": plugins}))
    at = ("--config", "broker.yaml", "--data", "data", "--bind", "127.0.0.1:0")
    return serving(*at, start=executed)


def test_the_warehouse_has_each_message_once_whenever_the_broker_is_killed() -> None:
    plugins = printed("warehouse.py")
    sent: list[tuple[bytes]] = []
    for _ in range(3):
        with serve(plugins) as broker, client(broker.port) as sensor:  # killed at the end
            wait_until(lambda: bool(rows("warehouse.db", "SELECT 1 FROM position")))
            for _ in range(100):
                payload = b"%d" % len(sent)
                sensor.publish("sensors/1", payload, qos=1).wait_for_publish(TIMEOUT_S)
                sent.append((payload,))
    with serve(plugins):
        wait_until(lambda: len(rows("warehouse.db", "SELECT 1 FROM readings")) >= len(sent))
    assert rows("warehouse.db", "SELECT payload FROM readings") == sent


@contextmanager
def webhook_receiver():
    """Run the example, and provide its port."""
    port = free_port()
    program = Path("webhook_receiver.py")
    program.write_text(program.read_text().replace("8000", str(port)))
    Path("webhook.secret").write_text(f"{SECRET}\n")
    with background([sys.executable, program, "webhook.secret"]):
        wait_until(lambda: is_listening(port))
        yield port


def test_the_webhook_receiver_accepts_only_signed_requests() -> None:
    with webhook_receiver() as port:
        with serve(printed("webhook_receiver.py", **{"8000": str(port)})) as broker:
            with client(broker.port) as sensor:
                sensor.publish("alerts/1", "on fire", qos=1).wait_for_publish(TIMEOUT_S)
            wait_until(lambda: bool(rows("alerts.db", "SELECT 1 FROM alerts")))
        assert rows("alerts.db", "SELECT topic, payload FROM alerts") == [("alerts/1", "on fire")]
        with pytest.raises(urllib.error.HTTPError, match="403"):
            urllib.request.urlopen(f"http://127.0.0.1:{port}", data=b"{}")


def test_the_webhook_receiver_stores_parallel_requests_beside_a_silent_connection():
    with (
        webhook_receiver() as port,
        socket.create_connection(("127.0.0.1", port)),
        ThreadPoolExecutor(4) as senders,
    ):
        assert list(senders.map(partial(post_alert, port), range(200))) == [204] * 200
    assert rows("alerts.db", "SELECT count(*) FROM alerts") == [(200,)]


def test_secure_yaml_enforces_its_logins_and_acl(folder: Path) -> None:
    certificate = make_certificate(folder)
    for user in ("sensor", "alice"):
        CliRunner().invoke(app, ["passwd", "passwd", user], input=f"{user}{user}\n")
    ca = certificate.certfile
    with (
        serving("--config", "secure.yaml", "--bind", "127.0.0.1:0", start=executed) as broker,
        client(broker.port, "alice", "alicealice", ca) as alice,
        client(broker.port, "sensor", "sensorsensor", ca) as sensor,
        client(broker.port, "mallory", "guessed", ca) as mallory,
    ):
        assert [one.codes.get(timeout=TIMEOUT_S) for one in (alice, sensor, mallory)] == [
            0,
            0,
            135,
        ]
        assert may_read(alice, "sensors/#")
        assert not may_read(alice, "plans/#")
        alice.publish("sensors/1", "forged", qos=1).wait_for_publish(TIMEOUT_S)
        sensor.publish("sensors/1", "20", qos=1).wait_for_publish(TIMEOUT_S)
        assert alice.got.get(timeout=TIMEOUT_S) == ("sensors/1", b"20")


def may_read(one: Any, topic_filter: str) -> bool:
    one.subscribe(topic_filter, qos=1)
    code: int = one.codes.get(timeout=TIMEOUT_S)
    return code < 0x80


def test_the_example_plugins_enforce_mosquittos_password_and_acl_files() -> None:
    Path("passwd").write_text(USERS)
    Path("acl").write_text(
        "# rules\ntopic read news\n\nuser alice\ntopic secret/#\ntopic deny secret/plans\n"
        "pattern write devices/%u/state\npattern read devices/%u/#\n"
    )
    where = {"/etc/mosquitto/": ""}
    plugins = printed("mosquitto_users.py", **where) | printed("mosquitto_acl.py", **where)
    with (
        serve(plugins) as broker,
        client(broker.port, "alice", "open sesame") as alice,
        client(broker.port, "bob", "bobbob") as bob,
        client(broker.port, "bob", "guessed") as mallory,
    ):
        assert [one.codes.get(timeout=TIMEOUT_S) for one in (alice, bob, mallory)] == [0, 0, 135]
        for one in (alice, bob):
            assert may_read(one, "#")
        for one in (bob, alice):
            for topic in ("secret/1", "secret/plans", "news", "devices/alice/state"):
                one.publish(topic, one._username, qos=1).wait_for_publish(TIMEOUT_S)
            one.publish("devices/bob/state", one._username, qos=1).wait_for_publish(TIMEOUT_S)
        assert bob.got.get(timeout=TIMEOUT_S) == ("devices/bob/state", b"bob")
        assert [alice.got.get(timeout=TIMEOUT_S) for _ in range(2)] == [
            ("secret/1", b"alice"),
            ("devices/alice/state", b"alice"),
        ]
        assert alice.got.empty()
        assert bob.got.empty()
