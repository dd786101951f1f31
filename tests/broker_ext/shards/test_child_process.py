"""How the supervisor starts, watches and restarts a child process. The children are scripts."""

import asyncio
import os
import signal
import time
from contextlib import asynccontextmanager

import pytest

from broker_ext.cli.supervisor import _until_served
from broker_ext.shards.hosting import child_process
from broker_ext.shards.hosting.child_process import (
    RESTART,
    ChildFailed,
    ChildProcess,
    ChildStatus,
    LaunchOptions,
)
from broker_ext.system import systemd
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def shell(script, heard, **options):
    """Return a child that runs a script. Its status lines are appended to ``heard``."""

    def read(line):
        heard.append(line)
        reports = {
            "serves": ChildStatus.SERVES,
            "no disk": ChildStatus.FAILS,
            "damaged": ChildStatus.IS_UNFIT,
        }
        return reports.get(line, ChildStatus.NOTHING), line

    command = ("/bin/sh", "-c", f"exec >&0; {script}")
    return ChildProcess("child", LaunchOptions(command, os.environ, "stdin", read, **options))


@asynccontextmanager
async def kept(child):
    keeping = asyncio.ensure_future(child.keep())
    try:
        yield
    finally:
        await child.stop()
        await keeping


async def test_a_child_that_fails_before_it_has_served_is_given_up_with_its_reason():
    with pytest.raises(ChildFailed, match=r"^child: no disk$"):
        await shell("echo no disk; exit 1", []).keep()


async def test_a_child_that_crashes_before_it_has_served_is_given_up():
    with pytest.raises(ChildFailed, match=f"it was ended by signal {signal.SIGSEGV:d}"):
        await shell("ulimit -c 0; kill -SEGV $$", []).keep()


async def test_a_program_that_is_not_there_is_named():
    launch = LaunchOptions(
        ("/no/such/program",), {}, "stdin", lambda line: (ChildStatus.NOTHING, line)
    )
    with pytest.raises(ChildFailed, match="child: it cannot be started: No such file"):
        await ChildProcess("child", launch).keep()


@pytest.mark.parametrize("end", ["kill -9 $$", f"exit {RESTART}", "echo serves; exit 1", "exit 0"])
async def test_a_child_is_restarted_with_backoff_and_gets_its_input_again(end, caplog):
    caplog.set_level("INFO")
    heard = []
    async with kept(shell(f"read word; echo $word; {end}", heard, given=b"given\n")):
        await until(lambda: heard.count("given") >= 3, timeout_s=60)
    assert "starts again in 0.1 s" in caplog.text
    assert "starts again in 0.2 s" in caplog.text


async def test_a_silent_child_is_logged_killed_and_restarted(caplog, monkeypatch):
    monkeypatch.setattr(child_process, "LOOK_S", 0.01)
    monkeypatch.setattr(child_process, "LATE_S", 0.02)
    heard, ends = [], []
    options = {"silence_s_max": 0.05, "after": lambda: ends.append(True)}
    child = shell("echo serves; exec sleep 600", heard, **options)
    async with kept(child):
        await until(lambda: len(heard) >= 2, timeout_s=60)
        assert len(ends) >= child.restarts >= 1
    assert "child hangs" in caplog.text
    assert "it was silent for 0.05 s" in caplog.text


async def test_a_pause_of_the_supervisor_does_not_count_as_silence_of_the_child(monkeypatch):
    monkeypatch.setattr(child_process, "LOOK_S", 0.01)
    child = shell("echo serves; exec sleep 600", [], silence_s_max=0.2)
    async with kept(child):
        await child.has_served.wait()
        time.sleep(0.3)  # noqa: ASYNC251 - the pause
        await asyncio.sleep(0.02)
        assert not child.restarts


@pytest.mark.parametrize("end", ["echo damaged; exit 1", "ulimit -c 0; kill -SEGV $$"])
async def test_a_dispensable_child_is_retried_after_damage_but_not_after_a_general_failure(end):
    child = shell(end, [], is_dispensable=True)
    async with kept(child):
        await child.has_tried.wait()
        await until(lambda: child.restarts >= 2, timeout_s=60)
    with pytest.raises(ChildFailed, match="no disk"):
        await shell("echo no disk; exit 1", [], is_dispensable=True).keep()


async def test_the_supervisor_starts_without_a_damaged_child_unless_all_are_damaged(monkeypatch):
    told = []
    monkeypatch.setattr(systemd, "notify", lambda *said: told.extend(said))
    fit = shell("echo serves; exec sleep 600", [])
    unfit = shell("echo damaged; exit 1", [], is_dispensable=True)
    async with kept(fit), kept(unfit):
        with pytest.raises(ChildFailed, match=r"^child: damaged$"):
            await _until_served([unfit])
        waiting = asyncio.ensure_future(_until_served([fit, unfit]))
        await until(lambda: "READY=1" in told, timeout_s=60)
        assert waiting.cancel()


async def test_a_child_that_ignores_sigterm_is_killed(monkeypatch):
    monkeypatch.setattr(child_process, "STOP_S", 0.05)
    child = shell("trap '' TERM; echo serves; exec sleep 600", [])
    async with kept(child):
        await child.has_served.wait()
        assert not await child.stop()


async def test_a_reload_does_not_end_a_child_that_is_still_starting():
    heard = []
    child = shell(f"kill -{signal.SIGHUP:d} $$; echo serves; exec sleep 600", heard)
    async with kept(child):
        await until(lambda: heard, timeout_s=60)
