"""Makes failed starts visible, and manages the process if it runs only the broker.

amqtt ignores plugin errors during its start, and does not say which plugin option is invalid.
`amqtt -c` also ignores errors of ``Broker.start``, and handles no signal except SIGINT. This module
closes those gaps. Signals, memory tuning and restarts apply only under `serve` and `amqtt -c`.
"""

import argparse
import asyncio
import contextlib
import gc
import logging
import os
import signal
import sys
import threading
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, NoReturn

from amqtt.errors import PluginError
from amqtt.plugins import manager

from broker_ext.plugin.amqtt_config import expanded_options
from broker_ext.plugin.plugin_options import parse_options
from broker_ext.system.signals import (
    RELOAD_SIGNALS,
    SIGNALLED_STOP,
    STOP_SIGNALS,
    handle_signals,
    reset_child_signals,
)
from storage.system.forks import CALLED_IN_CHILD
from storage.system.paths import is_file
from storage.system.threads import LastingExecutor, is_main_thread

log = logging.getLogger("amqtt_durable.seam")

COLLECTOR_THRESHOLDS: Final = (100_000, 1, 100)
"""The garbage collector runs after a net increase of 100,000 objects, and takes 10 to 30 ms.

Steady traffic frees as many objects as it creates, and a few hundred reconnects stay below the
threshold.

A quiet broker may therefore collect nothing for hours, so a failure that can repeat must leave no
large buffer in a reference cycle. Free the buffer, or break the cycle (``drop_tracebacks``).
Collecting more often is no remedy: a full collection takes 0.3 s with 5,000 devices, and frequent
young collections would promote cycles to a generation that is hardly ever collected.
"""

EXECUTOR_THREADS: Final = min(32, (os.process_cpu_count() or 1) + 4)
"""The size of asyncio's own default executor."""
HEAP_OPTIONS: Final = {
    "MALLOC_ARENA_MAX": (-8, 1),
    "MALLOC_MMAP_THRESHOLD_": (-3, 32 << 20),
    "MALLOC_TRIM_THRESHOLD_": (-1, 32 << 20),
}
"""For each of glibc's environment variables, the parameter's number in malloc.h, and our value."""


class Supervision(NamedTuple):
    """How a process deals with the supervisor that has started it.

    restart_code: the exit code at which the supervisor starts the process again.
    on_standby: tells the supervisor that the node has joined its cluster, and forwards clients.
    """

    restart_code: int
    on_standby: Callable[[], None]


_claimed: Final = threading.Event()
_supervision: Supervision | None = None


def read_by(plugin: str, config: type, read: Callable[[object], object]) -> None:
    """Make amqtt parse a plugin's options with ``read`` instead of its own parser.

    The options of other plugins pass through ``parse_options``.
    If another version of amqtt reads options differently, nothing is changed.

    config: the type of the plugin's options.
    read: may raise ValueError, whose text `amqtt -c` then prints in one line. amqtt itself raises
        PluginLoadError without a text.
    """
    theirs = getattr(manager, "from_dict", None)

    def from_dict(data_class: type, data: Any, *rest: Any, **named: Any) -> object:
        assert theirs is not None
        if data_class is not config:
            return parse_options(data_class, data, lambda *both: theirs(*both, *rest, **named))
        try:
            return read(expanded_options(data, script_config_file()))
        except ValueError as error:
            raise PluginError(f"{plugin}: {error}") from error

    if theirs is not None:
        setattr(manager, "from_dict", from_dict)  # noqa: B010 - it does not export it


def guard_listeners(
    amqtt_broker: Any, before: Callable[[], Awaitable[None]], failed: Callable[[], Awaitable[None]]
) -> None:
    """Let amqtt start its listeners only after ``before`` has returned, at every start.

    amqtt ignores what ``on_broker_pre_start`` raises, but an error here ends ``Broker.start``.

    failed: is called if ``before`` raises or a listener cannot be started.
    """
    start = amqtt_broker._start_listeners

    async def start_guarded() -> None:
        try:
            await before()
            await start()
        except Exception as error:
            log.critical("the broker does not start: %s", error)
            await failed()
            for server in amqtt_broker._servers.values():  # amqtt leaves earlier listeners open
                await server.close_instance()
            _leave_script(amqtt_broker)
            raise

    amqtt_broker._start_listeners = start_guarded


def on_failed_start(amqtt_broker: Any, call: Callable[[], None]) -> None:
    """Call a function whenever a start of the broker fails.

    A cluster node can fail after ``start`` has returned, because its start continues in a task.
    """
    amqtt_broker.transitions.on_enter_not_started(call)


def outlive_main_thread() -> None:
    """Keep the event loop's default executor working after the host's main thread has returned.

    Handlers, other plugins and the name lookups of libraries need that executor. A loop in the main
    thread is left alone.
    """
    loop: Any = asyncio.get_running_loop()
    if is_main_thread() or not hasattr(loop, "_default_executor"):  # uvloop hides its executor
        return
    pool = loop._default_executor  # the public setter takes only a ThreadPoolExecutor
    if not isinstance(pool, LastingExecutor):
        loop._default_executor = LastingExecutor(EXECUTOR_THREADS, "asyncio", pool=pool)


def calm_collector() -> None:
    """Exempt all existing objects from garbage collection, and collect less often.

    Call this function once the broker listens, and only in a process that runs just the broker.

    With Python's defaults, the collector uses 10 to 20% of the CPU, pauses for 20 ms, and finds
    almost nothing. Reference counting frees most objects, and the others (routes, recent messages,
    modules) are long-lived. The collector stays enabled, because plugins may create cycles.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTOR_THRESHOLDS)


def claim_process(supervision: Supervision | None = None) -> None:
    """Declare that this process is nothing but a broker, as `serve` does."""
    global _supervision  # noqa: PLW0603 - it is a fact about the process
    _supervision = supervision
    _claimed.set()
    _tune_heap()


def _tune_heap() -> None:
    """Apply the HEAP_OPTIONS whose environment variables the operator has not set.

    glibc gives each thread a heap of its own, and each heap keeps the memory of its largest burst.
    The broker's threads gain nothing from that, because only one of them runs Python at a time.

    glibc also returns the memory of a large message to the kernel at once, and the next message
    then causes a page fault for every 4 KiB. With higher thresholds, that memory is reused.
    """
    if sys.platform == "linux":
        with contextlib.suppress(ImportError, OSError, AttributeError):  # musl has no mallopt
            import ctypes  # noqa: PLC0415 - a minimal Python lacks it

            for variable, (parameter, value) in HEAP_OPTIONS.items():
                if variable not in os.environ:
                    ctypes.CDLL(None).mallopt(parameter, value)


def report_standby() -> None:
    """Tell the supervisor, if there is one, that this node has joined its cluster."""
    if _supervision is not None:
        _supervision.on_standby()


def owns_process() -> bool:
    """Whether this process is `serve` or `amqtt -c`.

    Any other process belongs to a host program. The plugin leaves its signals, logs and garbage
    collector alone, and never restarts it.
    """
    return _claimed.is_set() or _run_by_script()


def script_config_file() -> Path | None:
    """Return the file of `amqtt -c FILE`; None in other programs, and for a pipe."""
    if not _run_by_script():
        return None
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("-c", type=Path)
    parser.add_argument("-d", action="store_true")
    file: Path | None = parser.parse_known_args()[0].c
    return file if file is not None and is_file(file) else None


def reload_on_hangup(reload: Callable[[], None]) -> None:
    """Under `amqtt -c`, call ``reload`` at each SIGHUP."""
    if _run_by_script():
        for number in RELOAD_SIGNALS:
            _handle(number, reload)


def own_process() -> None:
    """Under `amqtt -c`, stop the broker at SIGTERM or SIGINT, and tune the garbage collector.

    By default, KeyboardInterrupt can interrupt any instruction. These handlers raise it between two
    callbacks of the event loop instead.
    """
    if not _run_by_script():
        return
    calm_collector()

    def interrupt() -> None:
        SIGNALLED_STOP.note_signal()
        raise KeyboardInterrupt

    for number in STOP_SIGNALS:
        _handle(number, interrupt)
    CALLED_IN_CHILD.add(reset_child_signals)


def _handle(number: int, call: Callable[[], None]) -> None:
    """Install a signal handler, unless another plugin has installed its own.

    An ignored SIGHUP counts as unhandled, so that reloading also works under `nohup`.
    """
    unhandled = signal.SIG_IGN if number in RELOAD_SIGNALS else signal.default_int_handler
    if signal.getsignal(number) in (signal.SIG_DFL, unhandled):
        with contextlib.suppress(RuntimeError, ValueError):
            handle_signals(call, number)


def restart_process() -> NoReturn:
    """Restart the program: exit if a supervisor will restart it, and otherwise use ``exec``.

    The operating system closes all sockets and files.
    """
    logging.shutdown()
    if _supervision is not None:
        os._exit(_supervision.restart_code)
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - it is this program


def _leave_script(amqtt_broker: Any) -> None:
    """Exit `amqtt -c` after a failed start. The script would otherwise idle for ever.

    The error is already logged, so the script should print no traceback. Under the script, this
    function therefore raises CancelledError in the task of ``start``, which nobody awaits.
    """
    if _run_by_script():
        amqtt_broker._loop.call_soon(partial(sys.exit, 1))
        raise asyncio.CancelledError


def _run_by_script() -> bool:
    """Whether this process is `amqtt -c`."""
    main = sys.modules.get("__main__")
    spec = getattr(main, "__spec__", None)
    if spec is not None and spec.name == "amqtt.scripts.broker_script":
        return True
    file = Path(getattr(main, "__file__", None) or "")
    # on Windows, pip's launcher amqtt.exe is an archive that contains __main__.py
    return file.name == "amqtt" or file.parent.name.lower() == "amqtt.exe"
