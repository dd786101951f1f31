"""Runs one child of the supervisor, a shard or nats-server, and restarts it when it exits.

The child reports its state as lines on a socket, the *channel*. A child that shows no sign of life
for too long is killed and restarted.

No child outlives the supervisor: Linux kills a child when the thread that started it ends. So only
the main thread may start children.
"""

import asyncio
import ctypes
import logging
import os
import signal
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final, Literal

from storage.system.backoff import Backoff
from storage.system.tasks import spawn

PAUSE_S_MIN: Final = 0.1
PAUSE_S_MAX: Final = 5.0
STEADY_S: Final = 10.0
"""If a child has run for this long, the delay before its restart is reset to the minimum."""
STOP_S: Final = 30.0
"""How long a child may take to stop, before it is killed."""
FINAL_OUTPUT_S: Final = 1.0
"""How long to read the channel after an exit. The child's own children may keep it open."""
LOOK_S: Final = 1.0
LATE_S: Final = 5.0
"""After this much silence, a warning is logged."""
HUNG_S: Final = 30.0
"""After this much silence, a child is killed."""
HUNG_AT_START_S: Final = 300.0
"""The silence limit before a child serves, because a start may read a lot without a break."""
RESTART: Final = os.EX_TEMPFAIL
"""The exit code of a child that wants to be started again."""

_NO_FAILURE: Final = (0, RESTART, -signal.SIGKILL, -signal.SIGTERM)
_PR_SET_PDEATHSIG: Final = 1

log = logging.getLogger("amqtt_durable.supervisor")


class ChildFailed(Exception):
    """A child has refused to start. The text names the child, and says why."""


class ChildStatus(Enum):
    """The meaning of a line from a child. Every line is also a sign of life.

    - FAILS: the child is exiting for a reason that would affect the other children too.
    - IS_UNFIT: the child is exiting because of its own data.
    """

    NOTHING = auto()
    SERVES = auto()
    FAILS = auto()
    IS_UNFIT = auto()


@dataclass(frozen=True, slots=True)
class LaunchOptions:
    """How to start a child and interpret its output.

    command: the program and its arguments, which every user of the machine can read.
    environment: the child's complete environment.
    channel: the child's standard stream that is connected to the supervisor.
    read: interprets a line from the channel. With FAILS and IS_UNFIT, the text is the reason.
    given: bytes to send through the channel at each start.
    inherited: further file descriptors that the child inherits.
    silence_s_max: how long a serving child may be silent before it is killed.
    is_dispensable: keep retrying if the first start fails, unless the child reports FAILS.
    before: is called before each start, and can prevent the start by raising OSError.
    after: is called after each exit.
    """

    command: Sequence[str]
    environment: Mapping[str, str] = field(repr=False)
    channel: Literal["stdin", "stderr"]
    read: Callable[[str], tuple[ChildStatus, str]]
    given: bytes = field(default=b"", repr=False)
    inherited: Sequence[int] = ()
    silence_s_max: float = HUNG_S
    is_dispensable: bool = False
    before: Callable[[], None] = lambda: None
    after: Callable[[], None] = lambda: None


class ChildProcess:
    """Keeps one program running, from ``keep`` until ``stop``.

    name: the child's name in log messages.
    has_served: is set when the child first serves, and stays set.
    has_tried: is set when the child first serves or fails.
    failure: the reason for the last unexpected exit, or "" if there was none.
    restarts: the number of unexpected exits.
    on_restart: is called with the name and the reason after each unexpected exit.
    """

    def __init__(self, name: str, launch: LaunchOptions) -> None:
        self.name = name
        self.has_served = asyncio.Event()
        self.has_tried = asyncio.Event()
        self.failure = ""
        self.restarts = 0
        self.on_restart: Callable[[str, str], None] = lambda *_: None
        self._launch = launch
        self._process: asyncio.subprocess.Process | None = None
        self._stopping = asyncio.Event()
        self._reason = ""
        self._last_report = ChildStatus.NOTHING
        """The last status of the current run, other than NOTHING."""
        self._silent_s = 0.0

    async def keep(self) -> None:
        """Run the program, and restart it after each exit until ``stop`` is called.

        Raises ChildFailed if the child fails before it has ever served, unless the child is
        dispensable. A crash counts as a failure, but SIGKILL and SIGTERM do not.
        """
        loop = asyncio.get_running_loop()
        backoff = Backoff(PAUSE_S_MIN, PAUSE_S_MAX)
        while not self._stopping.is_set():
            begun_s = loop.time()
            code = await self._run()
            if self._stopping.is_set():
                return
            reason = self._reason or _describe_exit(code)
            if code not in _NO_FAILURE and not self.has_served.is_set():
                if self._last_report is ChildStatus.FAILS or not self._launch.is_dispensable:
                    raise ChildFailed(f"{self.name}: {reason}")
                self.has_tried.set()
            if loop.time() - begun_s > STEADY_S:
                backoff.reset()
            pause_s = backoff.take()
            level = logging.INFO
            if code not in (0, RESTART):
                level, self.failure, self.restarts = logging.ERROR, reason, self.restarts + 1
                self.on_restart(self.name, reason)
            log.log(level, "%s starts again in %.1f s: %s", self.name, pause_s, reason)
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), pause_s)

    async def _run(self) -> int:
        """Run the program once, and return its exit code; a signal is negative."""
        self._reason, self._last_report, self._silent_s = "", ChildStatus.NOTHING, 0.0
        try:
            self._launch.before()
            process, channel = await self._spawn()
        except OSError as error:
            self._reason = f"it cannot be started: {error.strerror or error}"
            return 1
        self._process = process
        if self._stopping.is_set():  # ``stop`` was called while the process was being created
            self.signal(signal.SIGTERM)
        listening = spawn(self._listen(channel, process.pid))
        watching = spawn(self._watch())
        try:
            code = await process.wait()
            self._launch.after()
            await asyncio.wait([listening], timeout=FINAL_OUTPUT_S)
        finally:
            listening.cancel()
            watching.cancel()
        return code

    async def _spawn(self) -> tuple[asyncio.subprocess.Process, socket.socket]:
        launch = self._launch
        ours, theirs = socket.socketpair()
        with theirs:
            end = theirs.fileno()
            try:
                process = await asyncio.create_subprocess_exec(
                    *launch.command,
                    env=launch.environment,
                    stdin=end if launch.channel == "stdin" else asyncio.subprocess.DEVNULL,
                    stderr=end if launch.channel == "stderr" else None,
                    pass_fds=launch.inherited,
                    preexec_fn=_tether(),
                )
            except BaseException:
                ours.close()
                raise
        return process, ours

    async def _listen(self, channel: socket.socket, pid: int) -> None:
        reader, writer = await asyncio.open_connection(sock=channel)
        writer.write(self._launch.given)
        try:
            while line := await _next_line(reader):
                self.note_life()
                report, text = self._launch.read(line.decode(errors="replace").rstrip())
                if report is ChildStatus.NOTHING:
                    continue
                self._last_report = report
                if report is ChildStatus.SERVES:
                    log.info("%s runs as process %d", self.name, pid)
                    self.has_served.set()
                    self.has_tried.set()
                else:
                    self._reason = text
        except OSError:
            pass  # the child has ended, and its exit code says how
        finally:
            writer.close()

    def note_life(self) -> None:
        """Record a sign of life."""
        self._silent_s = 0.0

    async def _watch(self) -> None:
        """Kill the child if it stays silent. ``stop`` has its own timeout.

        Silence is counted in ticks, so a pause of the whole machine does not kill a child.
        """
        while not self._stopping.is_set():
            await asyncio.sleep(LOOK_S)
            self._silent_s += LOOK_S
            serves = self._last_report is ChildStatus.SERVES
            most_s = self._launch.silence_s_max if serves else HUNG_AT_START_S
            if self._silent_s > most_s:
                self.replace(f"it was silent for {most_s:g} s, and was killed")
                return
            if serves and self._silent_s - LOOK_S < LATE_S <= self._silent_s:
                log.warning("%s hangs: it is killed if it stays silent for %g s", self.name, most_s)

    def replace(self, reason: str) -> None:
        """Kill the child, so that it is started again."""
        self._reason = reason
        self.signal(signal.SIGKILL)

    def signal(self, number: int) -> None:
        """Send a signal to the child, if it runs."""
        if self._process is not None and self._process.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)  # `send_signal` may reap it behind asyncio

    async def stop(self) -> bool:
        """End the child for good. Returns False if it had to be killed."""
        self._stopping.set()
        if self._process is None:
            return True
        self.signal(signal.SIGTERM)
        try:
            await asyncio.wait_for(self._process.wait(), STOP_S)
        except TimeoutError:
            log.error("%s has not stopped in %.0f s, and is killed", self.name, STOP_S)  # noqa: TRY400
            self.signal(signal.SIGKILL)
            await self._process.wait()
            return False
        return True


async def _next_line(reader: asyncio.StreamReader) -> bytes:
    """Read a line, or b"" at the end of the stream. An overlong line is returned as blank."""
    try:
        return await reader.readline()
    except ValueError:
        return b"\n"


def _describe_exit(code: int) -> str:
    if code == RESTART:
        return "it has requested a restart"
    return f"it was ended by signal {-code}" if code < 0 else f"it has exited with code {code}"


def _tether() -> Callable[[], None]:
    """Return the function that a child runs between fork and exec. It must not take a lock.

    The function makes Linux kill the child when the supervisor dies. The child stays in the process
    group and receives the terminal's signals, so it ignores SIGINT and SIGHUP until it installs its
    own handlers.
    """
    prctl, parent = ctypes.CDLL(None).prctl, os.getpid()

    def tether() -> None:
        prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL))
        if os.getppid() != parent:  # the supervisor died before the prctl call
            os._exit(1)
        for number in (signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)

    return tether
