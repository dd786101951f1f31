"""Writes the log of `serve` to stderr, as text or as JSON lines."""

import asyncio
import atexit
import contextlib
import json
import logging
import select
import sys
from collections.abc import Iterator
from time import strftime
from typing import TextIO, cast

from broker_ext.metrics.events import Event, LineWriter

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
        except OSError, ValueError:
            with contextlib.suppress(OSError):  # close() fails to flush again, but still closes
                stream.close()
