"""Lays out tables so that they fit the terminal, or 80 columns if there is no terminal.

Nothing is truncated and no name is split, so a client id or topic can always be copied. In a table
that is too wide, the last column wraps and the first column is narrowed. A name that no longer fits
the first column gets a line of its own, as in `df`. Columns that still do not fit follow on an
indented line, each with its heading.
"""

import shutil
import textwrap
from collections.abc import Iterator, Sequence
from typing import Final

import typer

from broker_ext.system.command_lines import COMMAND

GAP: Final = "  "
NAME_WIDTH_MIN: Final = 16
"""The first column is not narrowed below this."""
WRAPPED_WIDTH_MIN: Final = 18
"""The last column is not wrapped to less than this."""


def terminal_width() -> int:
    """Return the width of the terminal, or 80 without one."""
    return shutil.get_terminal_size().columns


def wrapped(text: str, width: int, indent: str = "", more: str = "") -> list[str]:
    """Break text into lines between its words, but not within a command that users copy.

    indent: Every line begins with this.
    more: Lines after the first are indented further by this.
    """
    lines = textwrap.wrap(
        COMMAND.sub(lambda command: command[0].replace(" ", "\0"), text),
        width,
        initial_indent=indent,
        subsequent_indent=indent + more,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [line.replace("\0", " ") for line in lines]


def print_wrapped(text: str, indent: str = "", more: str = GAP) -> None:
    """Print text so that it fits the terminal."""
    for line in wrapped(text, terminal_width(), indent, more):
        typer.echo(line)


class Table:
    """Chooses the column widths of a table, and formats its rows.

    heads: The heading of each column.
    rows: All rows, whose cells decide the widths.
    width: The width that is available.
    """

    def __init__(self, heads: Sequence[str], rows: Sequence[Sequence[str]], width: int) -> None:
        self._heads = heads
        self._width = width
        natural = [max(map(len, column)) for column in zip(heads, *rows, strict=True)]
        words = (word for cells in (heads, *rows) for word in cells[-1].split())
        wrapped_min = min(natural[-1], max([WRAPPED_WIDTH_MIN, *map(len, words)]))
        self._widths = natural[:1]
        for shown in range(len(heads), 1, -1):
            last_min = wrapped_min if shown == len(heads) else natural[shown - 1]
            if (widths := _fit(natural[:shown], width, last_min)) is not None:
                self._widths = widths
                break

    def heading(self) -> list[str]:
        """Return the lines of the headings."""
        return list(self._columns(self._heads))

    def lines(self, cells: Sequence[str], notes: Sequence[str] = ()) -> list[str]:
        """Return the lines of one row.

        notes: Each is printed below the row, indented.
        """
        shown = len(self._widths)
        rest = zip(self._heads[shown:], cells[shown:], strict=True)
        overflow = "; ".join(f"{head}: {cell}" for head, cell in rest if cell not in {"", "-"})
        below = [line for note in (overflow, *notes) for line in wrapped(note, self._width, GAP)]
        return [*self._columns(cells), *below]

    def _columns(self, cells: Sequence[str]) -> Iterator[str]:
        widths = self._widths
        *leading, last = cells[: len(widths)]
        if not leading:
            yield last
            return
        if len(leading[0]) > widths[0]:
            yield leading[0]
            leading[0] = ""
        start = "".join(
            cell.ljust(width) + GAP for cell, width in zip(leading, widths, strict=False)
        )
        for part in [last] if len(last) <= widths[-1] else wrapped(last, widths[-1]):
            yield (start + part).rstrip()
            start = " " * len(start)


def _fit(natural: Sequence[int], width: int, last_min: int) -> list[int] | None:
    """Narrow the first and last column to fit ``width``. Returns None if that is impossible.

    last_min: The last of the columns may be narrowed to this.
    """
    first, *middle, last = natural
    available = width - sum(middle) - len(GAP) * (len(natural) - 1)
    if available < min(first, NAME_WIDTH_MIN) + last_min:
        return None
    first = min(first, available - last_min)
    return [first, *middle, min(last, available - first)]


def print_table(
    heads: Sequence[str], rows: Sequence[Sequence[str]], notes: Sequence[Sequence[str]] = ()
) -> None:
    """Print a table.

    notes: The lines below each row, if the rows have any.
    """
    table = Table(heads, rows, terminal_width())
    lines = table.heading()
    for cells, below in zip(rows, notes or [()] * len(rows), strict=True):
        lines += table.lines(cells, below)
    typer.echo("\n".join(lines))
