"""How commands find the data directory and its keys."""

import os
import pty
import subprocess
import termios
from pathlib import Path

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.cli.configuration import serving_config
from broker_ext.hosting.configuration import PLUGIN
from tests.support.processes import COMMAND, serving


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(*arguments, **environment):
    return CliRunner(env=environment).invoke(app, arguments)


def configure(*lines):
    options = "".join(f"    {line}\n" for line in lines)
    Path("broker.yaml").write_text(f"plugins:\n  {PLUGIN}:\n{options}")
    return "--config", "broker.yaml"


@pytest.mark.parametrize("command", ["sessions", "check", "outbox audit", "backup copy"])
def test_the_flag_overrides_the_file_and_the_file_overrides_the_variable(command):
    def told(*flags):
        return run(*command.split(), *flags, AMQTT_DURABLE_DATA="of-variable").output

    assert "of-variable" in told()
    assert "of-variable" in told(*configure("store: lmdb"))
    assert "of-file" in told(*configure("data: of-file"))
    assert "amqtt-durable-data" in told(*configure("data: of-file"), "--data", "amqtt-durable-data")


def test_serve_uses_the_variable_unless_the_file_sets_data(monkeypatch):
    monkeypatch.setenv("AMQTT_DURABLE_DATA", "/of-variable")
    assert serving_config({})["plugins"][PLUGIN]["data"] == "/of-variable"
    loaded = {"plugins": {PLUGIN: {"data": "of-file"}}}
    assert serving_config(loaded)["plugins"][PLUGIN]["data"] == "of-file"


def test_a_command_that_finds_nothing_by_default_says_how_to_name_the_directory():
    assert "--config, --data or AMQTT_DURABLE_DATA" in run("sessions").output
    assert "--config" not in run("sessions", "--data", "elsewhere").output


@pytest.mark.thorough
def test_a_relative_directory_is_found_from_elsewhere_only_while_its_broker_runs(monkeypatch):
    config = configure("data: data")
    Path("elsewhere").mkdir()
    with serving(*config, "--bind", "127.0.0.1:0"):
        monkeypatch.chdir("elsewhere")
        assert run("problems", "--config", "../broker.yaml").exit_code == 0
    for command in ("problems", "check"):
        told = run(command, "--config", "../broker.yaml")
        assert told.exit_code == 1
        assert "the path 'data' is relative to the working directory" in told.output


@pytest.mark.parametrize("command", ["", "serve", "outbox audit"])
def test_h_is_short_for_help(command):
    told = run(*command.split(), "-h")
    assert (told.exit_code, told.output) == (0, run(*command.split(), "--help").output)


def test_only_the_variables_of_the_data_directory_have_to_be_set():
    config = configure("expand_env: true", "data: ${STATE}/data", "max_bytes: ${NOT_SET}")
    assert "running on /state/data" in run("sessions", *config, STATE="/state").output
    told = run("sessions", *config)
    assert (told.exit_code, told.output.count("\n")) == (1, 1)
    assert "broker.yaml: data: " in told.output
    assert "STATE" in told.output


@pytest.mark.parametrize("line", ["data: [a]", "data: 7", "data: a: b"])
def test_a_file_that_names_no_directory_is_refused(line):
    told = run("check", *configure(line))
    assert (told.exit_code, told.output.count("\n")) == (1, 1)
    assert "broker.yaml" in told.output


@pytest.mark.campaign
def test_one_file_serves_the_broker_and_its_commands():
    run("keygen", "keys")
    config = configure("data: data", "seal_key_file: keys")
    with serving(*config, "--bind", "127.0.0.1:0"):
        assert run("publish", "a", "1", "--retain", *config).exit_code == 0
        ours, theirs = pty.openpty()
        before = termios.tcgetattr(theirs)
        top = subprocess.Popen([*COMMAND, "top", *config], stdin=theirs, stdout=theirs)
        try:
            shown = b""
            while b"connections" not in shown:
                shown += os.read(ours, 1 << 16)
            os.write(ours, b"xq")
            assert top.wait(90) == 0
            assert termios.tcgetattr(theirs) == before
        finally:
            top.kill()
            os.close(ours)
            os.close(theirs)
    assert run("outbox", "audit", "--data", "data").exit_code == 1
    assert run("outbox", "audit", *config).exit_code == 0
