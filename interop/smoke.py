"""An installed wheel works, and uses each dependency once. `.ci/lowest` runs this file alone."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

import paho.mqtt.client as mqtt
import pytest
import yaml
from paho.mqtt import publish

from broker_ext.cli.demo.broker import free_ports
from broker_ext.client import Follower


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(*arguments, typed=""):
    return subprocess.check_output(
        ["amqtt-durable", *arguments], input=typed, text=True, timeout=120, start_new_session=True
    )


@contextmanager
def serving():
    arguments = ["amqtt-durable", "serve", "--config", "broker.yaml"]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True) as broker:
        try:
            assert broker.stdout.readline().startswith("listening on")
            yield
        finally:
            broker.kill()


def websocket_client():
    version = mqtt.CallbackAPIVersion.VERSION2
    client = mqtt.Client(version, protocol=mqtt.MQTTv5, transport="websockets")
    client.username_pw_set("alice", "secret")
    return client


@pytest.mark.parametrize("store", ["sqlite", "lmdb"])
def test_an_encrypted_store_grows_and_survives_a_kill(store):
    tcp, web, admin = free_ports(3)
    command("keygen", "keys")
    command("passwd", "passwd", "alice", typed="secret\n")
    options = {
        "store": store,
        "seal_key_file": "keys",
        "history_filters": ["f/#"],
        "retain_for": "1h",
        "access": {"password_file": "passwd"},
        "admin": {"bind": f"127.0.0.1:{admin}"},
    }
    listeners = {
        "default": {"type": "tcp", "bind": f"127.0.0.1:{tcp}"},
        "web": {"type": "ws", "bind": f"127.0.0.1:{web}"},
    }
    config = {"listeners": listeners, "plugins": {"broker_ext.DurableSessionPlugin": options}}
    Path("broker.yaml").write_text(yaml.safe_dump(config))
    with serving():
        beyond_the_first_map = [("f/large", os.urandom(1 << 20), 1)] * 80
        login = {"username": "alice", "password": "secret"}
        publish.multiple([*beyond_the_first_map, ("f/1", b"last", 1)], "127.0.0.1", tcp, auth=login)
    with serving():
        with Follower("f/#", port=web, previous=1, client=websocket_client()) as messages:
            assert next(messages).payload == b"last"
        token = Path("amqtt-durable-data/admin.token").read_text().strip()
        for path in ("metrics", "openapi.json"):
            url = f"http://127.0.0.1:{admin}/{path}"
            request = Request(url, headers={"Authorization": f"Bearer {token}"})
            with urlopen(request, timeout=30) as answer:  # noqa: S310
                assert b"sessions" in answer.read()
        command("sessions")
    command("check", "--key-file", "keys")


def test_a_cluster_fails_over():
    command("demo", "--cluster", "--seconds", "2", "--rate", "100")


def test_the_manual_and_its_examples_are_installed():
    assert command("docs", "devices").startswith("# Write a device")
    assert "plugins" in yaml.safe_load(command("docs", "secure.yaml"))
    assert "[Service]" in command("docs", "amqtt-durable.service")
    assert "EventSource" in command("docs", "irrigation/page.html")
