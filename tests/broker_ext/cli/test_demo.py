"""The `demo` command, with real broker processes and real clients."""

import re
import signal
import subprocess
from pathlib import Path

import pytest

from tests.support.processes import COMMAND, executed, run

pytestmark = pytest.mark.campaign

SHORT = ("--seconds", "3", "--sensors", "5", "--rate", "300")


@pytest.fixture(autouse=True)
def _temporary_files_here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.mark.parametrize(
    "arguments",
    [
        ["--seconds", "0"],
        ["--sensors", "0"],
        ["--sensors", "1000"],
        ["--rate", "0"],
        ["--store", "memory"],
    ],
)
def test_wrong_arguments_are_exit_code_2(arguments: list[str]) -> None:
    assert run("demo", *arguments).code == 2


def counted(out: str) -> dict[str, list[int]]:
    """Parse the demo's result table into {label: [QoS 1 count, QoS 2 count]}."""
    rows = re.findall(r"^(\w.+?)  +([\d,]+)  +([\d,]+)$", out, re.MULTILINE)
    return {label: [int(n.replace(",", "")) for n in numbers] for label, *numbers in rows}


@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_a_killed_broker_loses_nothing(tmp_path: Path, store: str) -> None:
    ended = run("demo", "--store", store, *SHORT, start=executed)
    assert ended.code == 0, ended.out + ended.err
    facts = counted(ended.out)
    published = facts.pop("published by the sensors")
    assert min(published) > 200
    assert facts.pop("delivered to the gateway") == published
    assert facts.pop("delivered again (QoS 1 allows it)")[1] == 0
    assert list(facts.values()) == [[0, 0]] * 2
    assert "6 of 6 clients that came back found their session." in ended.out
    assert "KEPT: " in ended.out
    assert list(tmp_path.iterdir()) == []


@pytest.mark.nightly
def test_without_the_plugin_the_loss_is_counted_and_the_log_is_kept(tmp_path: Path) -> None:
    ended = run("demo", "--plain", *SHORT, start=executed)
    assert ended.code == 1
    assert min(counted(ended.out)["lost"]) > 0
    assert "6 sessions gone" in ended.out
    (folder,) = tmp_path.iterdir()
    assert str(folder) in ended.err
    assert (folder / "broker.log").stat().st_size > 0


def test_a_broker_that_cannot_start_is_reported_with_its_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "sitecustomize.py").write_text(
        "import os, sys\n"
        "if 'amqtt.scripts.broker_script' in sys.orig_argv:\n"
        "    print('no broker today', flush=True)\n"
        "    os._exit(7)\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    ended = run("demo", "--plain", *SHORT, start=executed)
    assert ended.code == 3
    assert "could not run: the broker ended at once" in ended.err
    assert "no broker today" in ended.err
    assert "The broker's log and data: " in ended.err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_demo_and_leaves_no_files(tmp_path: Path, number: int) -> None:
    with subprocess.Popen(
        [*COMMAND, "demo", "--plain", *SHORT], stdout=subprocess.PIPE, text=True
    ) as demo:
        assert demo.stdout is not None
        for line in demo.stdout:
            if "sensors publish" in line:
                break
        demo.send_signal(number)
        assert demo.wait(20) == 128 + number
    assert list(tmp_path.iterdir()) == []
