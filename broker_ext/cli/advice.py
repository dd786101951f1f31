"""Completes the commands that a report prints, so that they reach the same broker.

The broker cannot do so, because the operator may see its data directory under another path.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from broker_ext.config.data_directory import default_data
from broker_ext.system.commands import COMMAND


def data_option(data: Path) -> list[str]:
    """Return the words that another command in this shell needs to find a data directory."""
    return [] if data == default_data() else ["--data", str(data.absolute())]


def locate_commands(problems: Iterable[dict[str, Any]], data: Path) -> None:
    """Add the data directory to each command in the texts of some problems."""
    if option := shlex.join(data_option(data)):
        for problem in problems:
            problem["text"] = COMMAND.sub(lambda found: f"`{found[1]} {option}`", problem["text"])
