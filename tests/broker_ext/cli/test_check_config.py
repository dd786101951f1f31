"""`serve --check-config`, and the error when another module shadows the package `storage`."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from broker_ext.hosting.configuration import PLUGIN
from tests.support.amqtt_broker import FILE_AUTH_PLUGIN
from tests.support.processes import COMMAND, run, serving

HOOK: dict[str, Any] = {"type": "webhook", "filters": ["a"], "url": "https://example.org"}
AMQTT = ("-m", "amqtt.scripts.broker_script")


def test_a_valid_configuration_passes_while_its_broker_is_running(tmp_path: Path) -> None:
    at = ("--data", str(tmp_path / "data"))
    with serving(*at, "--bind", "127.0.0.1:0") as broker:
        ended = run("serve", *at, "--bind", "{}:{}".format(*broker.address), "--check-config")
    assert (ended.code, ended.err) == (0, "")
    line, _, _ = broker.line.partition("; page ")
    who = "listener 'default' admits anyone, as an anonymous client"
    assert ended.out == f"the configuration is valid: {line}\n{who}\n"


def test_a_directory_without_a_store_is_mentioned(tmp_path):
    ended = run("serve", "--data", str(tmp_path / "mistyped"), "--check-config")
    assert (ended.code, ended.err) == (0, "")
    assert "mistyped has no store yet" in ended.out


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("config", "told"),
    [
        ({"plugins": {PLUGIN: {"max_bytes": "much"}}}, "max_bytes is 'much'; it must be bytes"),
        (
            {"plugins": {PLUGIN: {"seal_key_file": "none"}}},
            "none cannot be used: No such file or directory",
        ),
        (
            {"plugins": {FILE_AUTH_PLUGIN: {"password_file": "none"}}},
            "FileAuthPlugin: password_file none: No such file or directory",
        ),
        (
            {"plugins": {PLUGIN: {"sinks": {"hook": {**HOOK, "secret_file": "none"}}}}},
            "sinks.hook: secret_file must name a file: No such file or directory",
        ),
        (
            {"plugins": {PLUGIN: {"sinks": {"hook": {**HOOK, "header_files": {"a": "none"}}}}}},
            "sinks.hook: header_files: a must name a file: No such file or directory",
        ),
        (
            {"plugins": {PLUGIN: {"sinks": {"hook": {**HOOK, "tls": {"ca_file": "broker.yaml"}}}}}},
            "sinks.hook: tls: ca_file broker.yaml: no certificate in it",
        ),
        (
            {
                "listeners": {
                    "default": {"ssl": True, "certfile": "broker.yaml", "keyfile": "broker.yaml"}
                }
            },
            "broker.yaml, broker.yaml: expected a certificate and its key, in PEM",
        ),
    ],
)
def test_a_start_up_error_is_reported_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: dict[str, Any], told: str
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "broker.yaml").write_text(yaml.safe_dump(config))
    ended = run("serve", "--config", "broker.yaml", "--bind", "127.0.0.1:0", "--check-config")
    assert ended.code == 1
    assert ended.err.startswith("amqtt-durable: the broker cannot start: ")
    assert told in ended.err
    assert ended.err.count("\n") == 1
    assert [file.name for file in tmp_path.iterdir()] == ["broker.yaml"]


def test_a_password_without_a_hash_is_not_logged(tmp_path: Path) -> None:
    (tmp_path / "passwd").write_text("alice open-sesame\n")
    config = tmp_path / "broker.yaml"
    config.write_text(f"plugins: {{{FILE_AUTH_PLUGIN}: {{password_file: {tmp_path}/passwd}}}}")
    ended = run("serve", "--config", str(config), "--bind", "127.0.0.1:0", "--check-config")
    assert "Malformed line in password file: it must be user:hash" in ended.err
    assert "open-sesame" not in ended.err


@pytest.mark.thorough
@pytest.mark.parametrize("command", [[*COMMAND[1:], "sessions"], [*AMQTT, "-c", "broker.yaml"]])
def test_a_module_that_shadows_storage_is_named(tmp_path: Path, command: list[str]) -> None:
    (tmp_path / "storage.py").touch()
    (tmp_path / "broker.yaml").write_text(f"plugins: {{{PLUGIN}: {{}}}}")
    done = subprocess.run(
        [sys.executable, *command],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert f"{tmp_path}/storage.py hides the package 'storage' of amqtt-durable" in done.stderr
    assert "Traceback" not in done.stderr
