"""An event loop with simulated time, on which several processes run, hang and die.

Every callback belongs to the process that scheduled it, or else to the world. The callbacks of a
killed process are dropped. The callbacks of a paused process run when the process resumes. Each
iteration of the loop takes TURN_S. When no callback is ready, time jumps to the next timer.
"""

import asyncio
import contextvars
import heapq
import itertools
from contextlib import suppress

from tests.exploration.loop import ControlledLoop

TURN_S = 0.00002
EXECUTOR_S = 0.001
TURNS_MAX = 400_000
"""More loop iterations mean a livelock. No world needs a tenth of this number."""

CURRENT = contextvars.ContextVar("process", default=None)
"""The process that runs now. None = the world: clients, operators and the network."""


class NeverRests(Exception):
    """The loop has made more turns than any world needs."""


class _Task(asyncio.Task):
    """A task with a deterministic hash, so that sets of tasks have the same order in every run."""

    def __init__(self, coroutine, serial, **options):
        self.serial = serial
        super().__init__(coroutine, **options)
        self._log_destroy_pending = False

    def __hash__(self):
        return self.serial


class _Future(asyncio.Future):
    serial = 0

    def __hash__(self):
        return self.serial


class Process:
    """One run of a program.

    machine: has its clock and its disk.
    on_death: what the operating system does when it ends, such as closing its sockets.
    """

    def __init__(self, loop, machine):
        self.loop = loop
        self.machine = machine
        self.is_alive = True
        self.is_paused = False
        self.on_death = []
        self.tasks = []
        self.missed = []
        self.context = contextvars.Context()
        self.context.run(CURRENT.set, self)
        loop.processes.append(self)

    def call(self, function, *args):
        """Call a function in this process, now."""
        return self.context.copy().run(function, *args)

    def spawn(self, coroutine):
        return self.loop.create_task(coroutine, context=self.context.copy())

    def pause(self):
        self.is_paused = True

    def resume(self):
        self.is_paused = False
        self.loop.run_again(self.missed)
        self.missed = []

    def kill(self):
        """End the process between two callbacks."""
        if not self.is_alive:
            return
        self.is_alive = False
        for release in self.on_death:
            release()
        for task in self.tasks:
            if not task.done():
                # else the garbage collector would run its `finally`, at a moment of its own
                with suppress(BaseException):
                    self.call(task.get_coro().close)
            elif task._log_traceback and not self._is_told_of(task):
                self.loop.errors.append(
                    f"nobody read the exception of a task: {task.exception()!r}"
                )

    def _is_told_of(self, task):
        """Whether a done callback of the task is still waiting to run."""
        return any(task in (handle._args or ()) for handle in (*self.loop._ready, *self.missed))


class Loop(ControlledLoop):
    """The event loop of all processes. ``network`` provides their connections."""

    def __init__(self):
        super().__init__()
        self.network = None
        self.processes = []
        self.turns = 0
        self.world = contextvars.Context()
        self._serials = itertools.count(1)

    # ------------------------------------------------------------------------ what programs call

    def create_future(self):
        future = _Future(loop=self)
        future.serial = next(self._serials)
        return future

    def create_task(self, coro, *, name=None, context=None):
        task = _Task(coro, next(self._serials), loop=self, name=name, context=context)
        process = CURRENT.get() if context is None else context.get(CURRENT)
        if process is not None:
            process.tasks.append(task)
        return task

    def run_in_executor(self, _executor, function, *args):
        future = self.create_future()

        def work():
            if future.cancelled():
                return
            try:
                future.set_result(function(*args))
            except Exception as error:  # noqa: BLE001 - the caller gets it
                future.set_exception(error)

        self.call_later(EXECUTOR_S, work)
        return future

    async def connect_accepted_socket(self, protocol_factory, sock):
        """sock: an ``Endpoint`` of the network."""
        protocol = protocol_factory()
        sock.open(protocol)
        return sock, protocol

    async def create_connection(self, protocol_factory, *, sock, **_tls):
        return await self.connect_accepted_socket(protocol_factory, sock)

    def call_exception_handler(self, context):
        process = CURRENT.get()
        if process is None and "handle" in context:
            raise context["exception"]  # a bug of the simulation
        if process is not None and process.is_alive:
            super().call_exception_handler(context)

    # ------------------------------------------------------------------------ what the world calls

    def later(self, delay_s, function, *args):
        """Schedule a call outside any process, so that a kill or a pause does not affect it."""
        return self.call_later(delay_s, function, *args, context=self.world.copy())

    def run_again(self, handles):
        self._ready.extend(handles)

    def run(self, seconds, until=lambda: False):
        """Run for ``seconds``, or until the condition is true. Return whether it became true."""
        end_s, ready, timers = self._now_s + seconds, self._ready, self._timers
        while not until():
            if not ready:
                due_s = self.next_timer_s
                self._now_s = max(self._now_s, end_s if due_s is None else min(due_s, end_s))
            if self._now_s >= end_s:
                return False
            while timers and timers[0][0] <= self._now_s:
                ready.append(heapq.heappop(timers)[2])
            self._turn()
        return True

    def _turn(self):
        ready = self._ready
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(CURRENT)
            if process is None or (process.is_alive and not process.is_paused):
                handle._run()
            elif process.is_alive:
                process.missed.append(handle)
        self._now_s += TURN_S
        self.turns += 1
        if self.turns > TURNS_MAX:
            raise NeverRests
