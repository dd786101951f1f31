"""Runs the broker of `serve` in this process, with its log and its notifications for systemd."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import json
import logging
import os
import select
import socket
import sys
from collections.abc import Iterator, Mapping
from time import strftime
from typing import Any, TextIO, cast

import typer
from amqtt.broker import Broker

from broker_ext.cli.configuration import CannotServe
from broker_ext.config.settings import read_settings
from broker_ext.hosting.configuration import bound, plugin_options
from broker_ext.hosting.start import (
    create_broker,
    raise_open_files_limit,
    root_cause,
    start_broker,
    without_startup_errors,
)
from broker_ext.metrics.events import Event, LineWriter
from broker_ext.plugin.plugin import DurableSessionPlugin
from broker_ext.plugin.process import calm_collector, claim_process
from broker_ext.system.signals import (
    RELOAD_SIGNALS,
    handle_signals,
    run_loop,
    stop_on_signals,
)
from storage.system.tasks import spawn

logger = logging.getLogger("amqtt_durable")


class LogWriter(logging.StreamHandler[TextIO], LineWriter):
    """A log handler that writes the lines of one event loop iteration together.

    Each write lets another thread run, which would cost the loop 0.1 ms for each client that
    connects. Lines from outside the event loop are written immediately.

    is_shared: Whether other processes write to the same stream.
    """

    def __init__(self, *, is_shared: bool = False) -> None:
        super().__init__()
        self._is_shared = is_shared
        self._lines: list[str | tuple[str, int, Event, int]] = []
        """Unwritten lines and events. Formatting all events in ``flush`` takes half the time."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self.format(record)
        except Exception:  # noqa: BLE001 - as every handler: a wrong line must not stop the broker
            self.handleError(record)
            return
        self._lines.append(f"{line}\n")
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            self.flush()
            return
        if len(self._lines) == 1:
            loop.call_soon(self.flush)

    def write_event(self, logger: str, level: int, event: Event, wall_ms: int) -> bool:
        """Queue an event, unless the log format needs a LogRecord. Call from the event loop."""
        if type(self.formatter) is not _TextLines or self.lock is None:
            return False
        with self.lock:
            self._lines.append((logger, level, event, wall_ms))
            if len(self._lines) == 1:
                asyncio.get_running_loop().call_soon(self.flush)
        return True

    def flush(self) -> None:
        self.acquire()
        try:
            waiting, self._lines = self._lines, []
            form = cast("_TextLines", self.formatter)
            lines = [one if isinstance(one, str) else f"{form.line(*one)}\n" for one in waiting]
            if lines and self.stream is not None:
                with contextlib.suppress(OSError, ValueError):  # nobody reads the log any more
                    for text in _atomic_writes(lines) if self._is_shared else ["".join(lines)]:
                        self.stream.write(text)
                        super().flush()
        finally:
            self.release()


def _atomic_writes(lines: list[str]) -> Iterator[str]:
    """Group lines into writes of up to PIPE_BUF bytes, which a pipe never interleaves."""
    text = ""
    for line in lines:
        if text and len(f"{text}{line}".encode(errors="replace")) > select.PIPE_BUF:
            yield text
            text = ""
        text += line
    yield text


class _TextLines(logging.Formatter):
    """Formats log lines as text.

    The timestamp is formatted only once a second, because every connect and disconnect is logged.
    """

    def __init__(self, shard: int | None = None) -> None:
        self._shard = "" if shard is None else f" [shard {shard}]"
        super().__init__(f"%(asctime)s %(levelname)s %(name)s{self._shard}: %(message)s")
        self._second = (0, "")

    def format(self, record: logging.LogRecord) -> str:
        if record.exc_info or record.exc_text or record.stack_info:
            return super().format(record)
        wall_ms = int(record.created) * 1000 + int(record.msecs)
        return self.line(record.name, record.levelno, record.getMessage(), wall_ms)

    def line(self, logger: str, level: int, message: object, wall_ms: int) -> str:
        """Return a line without a traceback."""
        second, ms = divmod(wall_ms, 1000)
        if second != self._second[0]:
            self._second = second, strftime("%Y-%m-%d %H:%M:%S", self.converter(second))
        source = f"{logging.getLevelName(level)} {logger}{self._shard}"
        return f"{self._second[1]},{ms:03} {source}: {message}"


class _JsonLines(logging.Formatter):
    """Formats each log record as one JSON object, including the fields of its event, if any."""

    def __init__(self, shard: int | None = None) -> None:
        super().__init__()
        self._shard = shard

    def format(self, record: logging.LogRecord) -> str:
        entry = {
            "time_ms": int(record.created * 1000),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if self._shard is not None:
            entry["shard"] = self._shard
        event: Event | None = getattr(record, "event", None)
        if event is not None:
            entry["event"] = event._asdict()
        if record.exc_info:
            entry["traceback"] = record.exc_text or self.formatException(record.exc_info)
        return json.dumps(entry)


def set_up_logging(level: str | None, *, as_json: bool = False, shard: int | None = None) -> None:
    """Log to stderr.

    level: The level of every logger. With None, ours log at info and all others at warning.
    shard: The number of this process's shard, which is added to every line.
    """
    # Save time on every log record: no format uses the thread or the process.
    logging.logThreads = logging.logProcesses = logging.logMultiprocessing = False
    writer = LogWriter(is_shared=shard is not None)
    writer.setFormatter(_JsonLines(shard) if as_json else _TextLines(shard))
    logging.basicConfig(handlers=[writer])
    if level is None:
        logging.getLogger().setLevel(logging.WARNING)
        logger.setLevel(logging.INFO)
    else:
        logging.getLogger().setLevel(level.upper())
    logging.getLogger("transitions").setLevel(logging.WARNING)  # as amqtt's own script does
    atexit.register(_drop_unwritable_output)


def _drop_unwritable_output() -> None:
    """Close stdout and stderr at exit if they cannot be flushed.

    Python would otherwise exit with code 120, only because the log's disk is full.
    """
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except (OSError, ValueError):
            with contextlib.suppress(OSError):  # close() fails to flush again, but still closes
                stream.close()


def run(config: dict[str, Any]) -> None:
    """Run a broker with this serving_config until a signal. Raises CannotServe."""
    claim_process()
    raise_open_files_limit()
    run_loop(_serve(config))


def check(config: dict[str, Any], *, described: Mapping[str, Any] | None = None) -> None:
    """Create the broker without starting it, read its files, and print a summary.

    described: The configuration of the whole sharded broker, if ``config`` is for one shard.

    Raises CannotServe.
    """

    async def make() -> list[str]:
        broker = _make(config)
        try:
            return DurableSessionPlugin.of(broker).check()
        except Exception as exc:
            raise CannotServe(f"the broker cannot start: {root_cause(exc)}") from exc
        finally:
            await broker.plugins_manager.close()

    who_can_connect = asyncio.run(make())
    typer.echo(f"the configuration is valid: {_summary(described or config)}")
    for line in who_can_connect:
        typer.echo(line)


async def _serve(config: dict[str, Any]) -> None:
    """Run until a signal, then shut down."""
    stop = stop_on_signals()
    handle_signals(lambda: None, *RELOAD_SIGNALS)  # until the plugin's handler is installed
    alive = spawn(stay_alive())
    if plugin_options(config).get("cluster"):
        notify("READY=1", "STATUS=follows the node that owns the sessions")
        broker = await start_unless(stop, config)
    else:
        broker = await _start(config)
    if broker is None:
        return
    plugin = DurableSessionPlugin.of(broker)
    calm_collector()
    announce(config, plugin.admin_listener.url if plugin.admin_listener is not None else "")
    await stop.wait()
    notify("STOPPING=1")
    await broker.shutdown()
    alive.cancel()


async def start_unless(stop: asyncio.Event, config: dict[str, Any]) -> Broker | None:
    """Start a broker, or return None if ``stop`` is set first.

    A cluster node or shard may have to wait for its peers during the start. Raises CannotServe.
    """
    starting = asyncio.ensure_future(_start(config))
    stopping = asyncio.ensure_future(stop.wait())
    await asyncio.wait([starting, stopping], return_when=asyncio.FIRST_COMPLETED)
    stopping.cancel()
    if starting.done():
        return starting.result()
    starting.cancel()
    await asyncio.wait([starting])
    return None


def _make(config: dict[str, Any]) -> Broker:
    """Make amqtt's broker and its plugins, or raise CannotServe with the root cause."""
    with without_startup_errors():
        try:
            return create_broker(config)
        except Exception as exc:
            # Plugins and the parsing of settings can raise any exception.
            raise CannotServe(f"the broker cannot start: {root_cause(exc)}") from exc


async def _start(config: dict[str, Any]) -> Broker:
    """Start the broker. On failure, close its plugins and raise CannotServe with the cause."""
    broker = _make(config)
    handle_signals(DurableSessionPlugin.of(broker).reload, *RELOAD_SIGNALS)
    with without_startup_errors():
        try:
            await start_broker(broker)
        except Exception as exc:
            raise CannotServe(f"the broker cannot start: {root_cause(exc)}") from exc
    return broker


def announce(config: Mapping[str, Any], page: str) -> None:
    """Tell the user and systemd that the broker serves.

    page: The URL of the dashboard, or "" if there is none.
    """
    summary = _summary(config, page)
    with contextlib.suppress(OSError):  # a full disk or closed pipe must not stop the broker
        typer.echo(summary)
    notify("READY=1", f"STATUS={summary}")


def _summary(config: Mapping[str, Any], page: str = "") -> str:
    """Describe the listeners, the data directory, the store and its durability in one line."""
    ours = read_settings(plugin_options(config))
    where = ", ".join(f"{bind} ({kind})" for kind, bind in bound(config["listeners"]))
    means = f"node {ours.cluster.name}" if ours.cluster else f"durability {ours.durability}"
    if ours.shards is not None:
        means += f"; {ours.shards.count} shards"
    return (
        f"listening on {where or 'no socket'}; data {ours.data}; store {ours.store}; "
        f"{means}{page and f'; page {page}'}"
    )


def notify(*assignments: str) -> None:
    """Send assignments such as ``READY=1`` to systemd, if it has set NOTIFY_SOCKET."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    if path.startswith("@"):
        path = f"\0{path[1:]}"  # unix(7): an abstract address
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as to:
        to.setblocking(False)
        to.sendto("\n".join(assignments).encode(), path)


def watchdog_s() -> float:
    """Return the interval of systemd's watchdog, or 0 if there is no watchdog."""
    return int(os.environ.get("WATCHDOG_USEC", "0")) / 1_000_000


async def stay_alive() -> None:
    """Notify systemd's watchdog twice per interval, for as long as the event loop runs."""
    while interval_s := watchdog_s():
        notify("WATCHDOG=1")
        await asyncio.sleep(interval_s / 2)
