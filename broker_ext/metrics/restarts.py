"""Reports a process that is killed again and again, which a service manager's restarts hide.

A file in the data directory exists from the broker's start until its stop begins. So a start that
finds the file follows a crash or a kill. The file is never synced, and costs no commit. A file from
before the machine's boot does not count, because many gateways are simply switched off.
"""

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problems import ClientProblems
from storage.disk.ownership import open_own, open_regular
from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable")

RUNNING_FILE: Final = "running.json"
CRASHES_MIN: Final = 3
"""This many crashes within an hour are reported."""
CRASHES_MAX: Final = 1000
HOUR_MS: Final = 3_600_000


def note_crash(
    problems: ClientProblems, client_id: bytes, earlier_ms: Sequence[int], now_ms: int
) -> list[int]:
    """Report a crash if there were enough before. Returns the times of the last hour's crashes.

    client_id: the handler whose attached process has crashed, or b"" for the broker's process.
    """
    recent_ms = [one for one in (*earlier_ms, now_ms) if 0 <= now_ms - one < HOUR_MS][-CRASHES_MAX:]
    if len(recent_ms) >= CRASHES_MIN:
        process = "The handler's attached process" if client_id else "The broker's process"
        text = (
            f"{process} has crashed or was killed {len(recent_ms):,} times within an hour. The log "
            "of the service manager or container says why: look for a lack of memory, a watchdog, "
            "or a stop with SIGKILL instead of SIGTERM."
        )
        log.warning("%s", text)
        problems.note(ProblemKind.CRASHES, client_id, text, now_ms, is_new=True)
    return recent_ms


class _Running(msgspec.Struct):
    """The content of the file.

    crashes_ms: the times of the recent starts that followed a crash.
    """

    boot_id: str
    crashes_ms: list[int]


def mark_running(directory: Path, problems: ClientProblems, clock: Clock) -> None:
    """Count a crash if the last run has not stopped. Call this while the store is open."""
    path, running = directory / RUNNING_FILE, _Running(clock.boot_id(), [])
    with (
        suppress(OSError, msgspec.DecodeError, UnicodeDecodeError),  # as after a power cut
        os.fdopen(open_regular(path), "rb") as file,
    ):
        last = msgspec.json.decode(file.readline(), type=_Running)
        if last.boot_id == running.boot_id:
            running.crashes_ms = note_crash(problems, b"", last.crashes_ms, clock.now_ms())
    with suppress(OSError), os.fdopen(open_own(path), "wb") as file:  # the disk may be full
        file.write(msgspec.json.encode(running) + b"\n")
        file.truncate()


def mark_stopping(directory: Path) -> None:
    """Forget all crashes. Call this while the store is still open."""
    with suppress(OSError):  # the next start then counts one crash, which is not reported
        (directory / RUNNING_FILE).unlink()
