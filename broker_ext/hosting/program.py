"""``DurableBroker.run``: the log, the signals and the exit code of a program with handlers."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, TypeAlias

from amqtt.errors import BrokerError

from broker_ext.config.validation import BindAddress
from broker_ext.hosting.configuration import bound, plugin_options
from broker_ext.hosting.start import raise_open_files_limit, root_cause, without_startup_errors
from broker_ext.plugin.plugin import DurableSessionPlugin
from broker_ext.system.signals import RELOAD_SIGNALS, STOP_SIGNALS, handle_signals, run_loop
from storage.system.tasks import schedule

log = logging.getLogger("amqtt_durable.program")

Start: TypeAlias = Callable[[Callable[[], None]], Awaitable[DurableSessionPlugin]]
"""Starts the broker. The argument is called if the broker fails after the start has returned."""


def run_program(
    start: Start,
    stop: Callable[[], Awaitable[None]],
    config: Mapping[str, Any],
    main: Coroutine[Any, Any, object],
) -> None:
    """Run a broker until a signal or the end of ``main``. Raises SystemExit if the broker fails."""
    if not log.hasHandlers():
        logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
        log.setLevel(logging.INFO)  # only for the line that says where the broker listens
    raise_open_files_limit()
    try:
        run_loop(_until_signal(_serve(start, stop, config, main)))
    except BrokerError as error:
        log.critical("%s", error)
        raise SystemExit(1) from None
    finally:
        main.close()  # after a failed start, Python would warn that it was never awaited


async def until_cancelled() -> None:
    """Wait for ever."""
    await asyncio.Event().wait()


async def _until_signal(serve: Coroutine[Any, Any, None]) -> None:
    """Cancel ``serve`` at SIGTERM or SIGINT, also while it is still starting."""
    with _stop_signals() as stop:
        await _until(stop, serve)


@contextmanager
def _stop_signals() -> Iterator[asyncio.Event]:
    """Yield an event that SIGTERM or SIGINT sets. A second signal ends the process at once.

    These are not signal handlers of the event loop, because the program's code may block the loop.
    """
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    was_signalled = False

    def on_signal(*_: object) -> None:
        nonlocal was_signalled
        if was_signalled:
            os._exit(1)  # like a crash, this loses nothing that was acknowledged (P1)
        was_signalled = True
        loop.call_soon_threadsafe(stop.set)

    with ExitStack() as restore:
        for number in STOP_SIGNALS if _is_main_thread() else ():
            restore.callback(signal.signal, number, signal.signal(number, on_signal))
        yield stop


async def _until(event: asyncio.Event, work: Coroutine[Any, Any, object]) -> None:
    """Run a coroutine, but cancel it when an event is set. Returns when the coroutine has ended."""
    working, waiting = schedule(work), schedule(event.wait())
    try:
        await asyncio.wait([working, waiting], return_when=asyncio.FIRST_COMPLETED)
    finally:
        waiting.cancel()
        is_interrupted = working.cancel()
        await asyncio.wait([working])
        if not (is_interrupted and working.cancelled()):
            working.result()


async def _serve(
    start: Start,
    stop: Callable[[], Awaitable[None]],
    config: Mapping[str, Any],
    main: Coroutine[Any, Any, object],
) -> None:
    failed = asyncio.Event()
    try:
        with without_startup_errors():
            plugin = await start(failed.set)
    except BrokerError as error:
        raise BrokerError(f"the broker cannot start: {root_cause(error)}") from error
    try:
        if _is_main_thread():
            handle_signals(plugin.reload, *RELOAD_SIGNALS)
        log.info("%s", _summary(plugin, config))
        await _until(failed, main)
    finally:
        await stop()
    if failed.is_set():
        raise BrokerError("the cluster node has failed, so the program ends")


def _summary(plugin: DurableSessionPlugin, config: Mapping[str, Any]) -> str:
    addresses = []
    for name, listener in config["listeners"].items():
        for _, (host, port) in bound({name: listener}):
            is_chosen = port == 0 and plugin.broker is not None  # a standby reports no port
            addresses.append(str(BindAddress(host, plugin.port(name) if is_chosen else port)))
    dashboard = "" if plugin.admin_listener is None else f"; dashboard {plugin.admin_listener.url}"
    data = plugin_options(config)["data"]
    return f"listening on {', '.join(addresses) or 'no socket'}; data {data}{dashboard}"


def _is_main_thread() -> bool:
    """Whether this thread can handle signals."""
    return threading.current_thread() is threading.main_thread()
