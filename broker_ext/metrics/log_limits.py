"""Prevents clients from forging log lines or flooding the log.

A filter escapes line breaks and other control characters, and indents tracebacks, so that a client
id or topic cannot begin a line of its own. The filter also limits each logging call in the code to
LINES_MAX lines a minute. Debug lines and the lines of amqtt's plugins have no limit.
"""

import logging
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

LINES_MAX: Final = 100
"""Lines per minute and logging call: enough to identify the clients, and at most 20 MB a day."""
PERIOD_S: Final = 60.0
LIMITED: Final = (
    "amqtt.broker",
    "amqtt_durable.connection",
    "amqtt_durable.registry",
    "amqtt_durable.seam",
    "amqtt_durable.strangers",
)
"""Loggers whose lines a client can cause before it is authenticated."""

_formatter = logging.Formatter()


class LogLines(logging.Filter):
    """A logging filter that escapes control characters and limits the rate of lines.

    lines_max: The most lines a minute from each place in the code; 0 means no limit.
    """

    def __init__(self, lines_max: int = LINES_MAX) -> None:
        super().__init__()
        self._lines_max = lines_max
        self._logged: dict[tuple[str, int], tuple[int, int]] = {}
        """The current minute and its number of lines, by file and line number."""

    def filter(self, record: logging.LogRecord) -> bool:
        try:
            text = record.getMessage()
        except Exception:  # noqa: BLE001 - a bad format is for the handler to report, as usual
            return True
        if self._lines_max and record.levelno > logging.DEBUG:
            place = (record.pathname, record.lineno)
            now = int(record.created // PERIOD_S)
            minute, lines = self._logged.get(place, (now, 0))
            lines = lines + 1 if minute == now else 1
            self._logged[place] = (now, lines)
            if lines > self._lines_max:
                return False
            if lines == self._lines_max:
                text += " (more like this are left out for a minute)"
        record.msg, record.args = _escaped(text), ()
        if record.exc_info:
            traceback = record.exc_text or _formatter.formatException(record.exc_info)
            record.exc_text = "\n".join("  " + _escaped(line) for line in traceback.splitlines())
        return True


class LoggedSubjects:
    """Allows one log line for each subject in a period, and LINES_MAX lines in total.

    now_s: reads a monotonic clock.
    """

    def __init__(self, now_s: Callable[[], float], period_s: float = PERIOD_S) -> None:
        self._now_s = now_s
        self._period_s = period_s
        self._logged_s: dict[Hashable, float] = {}
        """When each subject was logged, oldest first."""

    def may_log(self, *subject: Hashable) -> bool:
        """Return whether a line about this subject may be logged now, and count that line."""
        now_s, logged_s = self._now_s(), self._logged_s
        while logged_s and logged_s[oldest := next(iter(logged_s))] <= now_s - self._period_s:
            del logged_s[oldest]
        if subject in logged_s or len(logged_s) >= LINES_MAX:
            return False
        logged_s[subject] = now_s
        return True


def _escaped(text: str) -> str:
    """Escape line breaks and other unprintable characters."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else ascii(c)[1:-1] for c in text)


@contextmanager
def limited_logs(plugins: Iterable[logging.Logger], *, owns_process: bool) -> Iterator[None]:
    """Filter the logs of this plugin, of amqtt and of its other plugins, until the block ends.

    owns_process: False if the broker is embedded in another program. asyncio's logger is then left
        alone, because that logger also reports the host program's errors.
    """
    limited = (*LIMITED, "asyncio") if owns_process else LIMITED
    filters = {logging.getLogger(name): LogLines() for name in limited}
    filters |= {logger: LogLines(lines_max=0) for logger in plugins}
    for logger, lines in filters.items():
        logger.addFilter(lines)
    try:
        yield
    finally:
        for logger, lines in filters.items():
            logger.removeFilter(lines)
