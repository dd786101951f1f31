"""The help texts of all commands, and their errors for invalid arguments."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.main import get_command
from typer.testing import CliRunner, Result

from broker_ext.cli import app
from broker_ext.cli.command_group import SECTIONS


def commands() -> Iterator[list[str]]:
    """Yield the words of every command and subcommand."""
    for name, command in get_command(app).commands.items():  # type: ignore[attr-defined]
        yield [name]
        yield from ([name, below] for below in getattr(command, "commands", ()))


def run(*arguments: str, columns: int = 80) -> Result:
    return CliRunner(env={"COLUMNS": str(columns)}).invoke(app, arguments)


@pytest.mark.thorough
@pytest.mark.parametrize("command", [[], *commands()], ids=" ".join)
@pytest.mark.parametrize("columns", [40, 80])
def test_help_has_no_truncation_or_escape_codes(command: list[str], columns: int) -> None:
    told = run(*command, "--help", columns=columns)
    assert told.exit_code == 0
    assert "\x1b" not in told.output
    assert "…" not in told.output
    if columns == 80:
        words = " ".join(told.output.split()).replace("- ", "-")
        assert "..." not in re.sub(r"[{[](ID|ARGS|HOST|USER|FILTER)[]}][.]{3}", "", told.output)
        assert ("--data" in told.output) == ("default: amqtt-durable-data" in words)
        assert ("--data" in words) == ("--config " in words) or command == ["import-mosquitto"]


@pytest.mark.thorough
def test_serve_loads_no_other_command_and_enables_the_collector(tmp_path: Path) -> None:
    program = (
        "import atexit, gc, sys; from broker_ext.cli import main; "
        "atexit.register(lambda: print(f'collects={gc.isenabled()}', *sys.modules)); main()"
    )
    command = [sys.executable, "-c", program, "serve", "--check-config", "--data", str(tmp_path)]
    printed = subprocess.check_output(command, text=True).split()
    assert "collects=True" in printed
    assert "broker_ext.cli.application" not in printed


def test_help_has_every_command_under_one_heading() -> None:
    listed = [name for names in SECTIONS.values() for name in names]
    assert sorted(listed) == sorted(name for name, *below in commands() if not below)
    assert "\nSessions:\n  sessions          List sessions" in run("--help").output


def test_the_options_of_a_store_are_the_same_everywhere(tmp_path: Path) -> None:
    for command in commands():
        told = run(*command, "--help").output
        assert ("--key-env" in told) <= ("--key-file" in told) <= ("--data" in told)
    missing = str(tmp_path / "none")
    both = ("--data", missing, "--key-file", "k", "--key-env", "K")
    for arguments in (["check"], ["rekey"], ["outbox", "audit"], ["outbox", "show", "1"]):
        told = run(*arguments, *both).output
        assert "--key-file and --key-env are both given" in told


def test_version_prints_both_package_versions() -> None:
    told = run("--version")
    assert told.exit_code == 0
    assert told.output.startswith("amqtt-durable ")
    assert ", amqtt 0.12" in told.output


@pytest.mark.parametrize(
    "arguments",
    [
        ["serve", "--bind", "localhost:99999"],
        ["serve", "--bind", "::1:1883"],
        ["migrate", "--from", "lmdb", "--to", "lmdb"],
        ["check", "--key-file", "a", "--key-env", "b"],
        ["outbox", "reissue"],
        ["outbox", "reissue", "1", "--all", "hook"],
        ["outbox", "reissue", "one"],
        ["outbox", "show", "0"],
        ["outbox", "dead-letters", "--limit", "0"],
        ["kick"],
        ["demo", "--seconds", "0"],
        ["bogus"],
    ],
    ids=" ".join,
)
def test_invalid_arguments_exit_with_code_2(arguments: list[str]) -> None:
    told = run(*arguments)
    assert told.exit_code == 2
    assert "Error: " in told.output
    assert "Traceback" not in told.output


@pytest.mark.thorough
@pytest.mark.parametrize(
    "arguments",
    [
        *(["check"], ["check", "--repair"], ["backup", "copy"], ["rekey", "--key-env", "NONE"]),
        *(["migrate", "--from", "lmdb", "--to", "sqlite"], ["sessions"], ["groups"], ["kick", "a"]),
        *(["outbox", name] for name in ("backlog", "dead-letters", "purge", "audit")),
    ],
    ids=" ".join,
)
@pytest.mark.parametrize("kind", ["missing", "empty", "file"])
def test_a_missing_broker_or_database_is_reported_in_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], kind: str
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NONE", "1 " + "A" * 43 + "=")
    data = tmp_path / "data"
    if kind == "empty":
        data.mkdir()
    elif kind == "file":
        data.write_text("no directory")
    told = run(*arguments, "--data", str(data))
    assert told.exit_code == 1
    assert told.output.count("\n") == 1
    assert told.output.startswith("amqtt-durable: ")
    assert str(data) in told.output
    assert "no broker is running" in told.output or "no database" in told.output


def test_keys_that_are_made_in_the_same_second_have_their_own_ids(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    for _ in range(3):
        assert run("keygen", str(keys)).exit_code == 0
    lines = [line for line in keys.read_text().splitlines() if not line.startswith("#")]
    assert len({line.split()[0] for line in lines}) == 3
