"""Adds the data directory to the commands in the log, so that they work in any shell."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from broker_ext.system.command_lines import located

_directories: Final[list[Path]] = []
"""The data directory of each broker of this process."""


@contextmanager
def locating_commands(data: Path) -> Iterator[None]:
    """Have ``locate_record`` name a broker's data directory during a ``with`` block."""
    _directories.append(data)
    try:
        yield
    finally:
        _directories.remove(data)


def locate_record(record: logging.LogRecord) -> bool:
    """Filter a record. With several brokers in a process, nothing tells whose record it is."""
    if len(_directories) == 1 and record.levelno >= logging.WARNING:
        with suppress(Exception):  # a plugin's bad format, which the log's handler reports
            message = record.getMessage()
            if (completed := located(message, _directories[0])) != message:
                record.msg, record.args = completed, ()
    return True
