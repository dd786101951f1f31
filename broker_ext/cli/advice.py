"""Completes the commands that a report prints, so that they reach the same broker.

The broker cannot do so, because the operator may see its data directory under another path.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Final

import typer

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.config.data_directory import default_data
from broker_ext.system.command_lines import COMMAND, command, located

if TYPE_CHECKING:
    from broker_ext.admin.responses import ParkedRow, ProblemRow, QueueRow

COUNT_S: Final = 3.0
"""How long `problems` waits for the number of dead letters."""


def data_option(data: Path) -> list[str]:
    """Return the words that another command in this shell needs to find a data directory."""
    return [] if data == default_data() else ["--data", str(data.absolute())]


def locate_commands(problems: Iterable[ProblemRow], data: Path) -> None:
    """Add the data directory to each command in the texts of some problems."""
    for problem in problems:
        problem["text"] = with_data(problem["text"], data)


def locate_cures(parked: Iterable[ParkedRow], data: Path) -> None:
    """Add the data directory to the command in the advice for each parked backlog."""
    for backlog in parked:
        backlog["advice"] = with_data(backlog["advice"], data)


def with_data(text: str, data: Path) -> str:
    """Add the data directory to each command in a text, unless this shell finds it anyway."""
    return text if data == default_data() else located(text, data.absolute())


def leave_out_commands(problems: Iterable[ProblemRow]) -> None:
    """End each text before its first command, for a screen that would break a long command."""
    for problem in problems:
        if first := COMMAND.search(problem["text"]):
            finding, stop, _ = problem["text"][: first.start()].rpartition(". ")
            if finding:
                problem["text"] = f"{finding}{stop}See `problems` for the next step."


def print_dead_letter_count(data: Path) -> None:
    """Mention the stored dead letters, because a report can end although they are not repaired."""
    try:
        queues: list[QueueRow] = call(data, "outbox_backlog", timeout_s=COUNT_S)
    except CannotOperate:  # `problems` has to work while the store does not
        typer.echo("\nthe dead letters cannot be counted now")
        return
    if count := sum(one["dead"] for one in queues):
        listing = command("outbox", "dead-letters", *data_option(data))
        typer.echo(f"\nstored dead letters: {count:,}; see {listing}")
