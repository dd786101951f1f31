"""The commands `delayed` and `silent`."""

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.options import DataOption, JsonOption, LimitOption
from broker_ext.cli.printing import ago, listing, print_json, readable, size, time_until
from broker_ext.config.data_directory import DEFAULT_DATA
from broker_ext.metrics.durations import duration_text
from storage.system.timeline import date_text

if TYPE_CHECKING:
    from broker_ext.admin.responses import Statistics
    from broker_ext.admin.timer_responses import DelayedRow, SilentRow

app = typer.Typer()

DELAYED: Final = ("topic", "number", "due", "in", "key")
SILENT: Final = ("source", "silent for at least", "reported silent", "period")


@app.command()
def delayed(
    *,
    search: Annotated[
        str, typer.Option(metavar="TEXT", help="List only keys or topics that contain this text.")
    ] = "",
    cancel: Annotated[
        str | None, typer.Option(metavar="KEY", help="Cancel the message with this key.")
    ] = None,
    cancel_number: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Cancel the message that has this number in the column `number`.",
        ),
    ] = None,
    data: DataOption = DEFAULT_DATA,
    limit: LimitOption = 1000,
    as_json: JsonOption = False,
) -> None:
    """List pending delayed messages, or cancel one.

    The message that is due next comes first. A cancel exits with 1 if no such message is pending.
    """
    if cancel is None and cancel_number is None:
        listing(data, "delayed", DELAYED, _delayed, limit=limit, as_json=as_json, search=search)
    elif search or (cancel is not None and cancel_number is not None):
        raise typer.BadParameter("give only one of --search, --cancel and --cancel-number")
    else:
        _cancel(data, cancel, cancel_number, as_json=as_json)


def _cancel(data: Path, key: str | None, number: int | None, *, as_json: bool) -> None:
    result = call(data, "delayed_cancel", key=key, number=number)
    which = f"the number {number}" if key is None else f"the key {key!r}"
    if as_json:
        print_json(result)
    elif result["cancelled"]:
        typer.echo(f"cancelled the message with {which}")
    if not result["cancelled"]:
        raise CannotOperate(f"no pending message has {which}: it may have been published already")


def _delayed(row: DelayedRow) -> tuple[str, ...]:
    left = time_until(row["due_ms"]) if row["due_ms"] > time.time() * 1000 else "overdue"
    number, due = str(row["number"]), date_text(row["due_ms"])
    return readable(row["topic"]), number, due, left, readable(row["key"]) or "-"


@app.command()
def silent(
    search: Annotated[
        str, typer.Option(metavar="TEXT", help="List only sources that contain this text.")
    ] = "",
    data: DataOption = DEFAULT_DATA,
    limit: LimitOption = 1000,
    as_json: JsonOption = False,
) -> None:
    """List the sources that have fallen silent.

    The option `silence` names the topics to watch. The most recent silence comes first.
    After a restart, a source may have been silent for longer than the broker knows.
    """
    if not as_json:
        figures: Statistics = call(data, "figures")
        if "sources" not in figures:
            typer.echo("no source is watched, because the option `silence` is not set")
            return
        typer.echo(f"{_sources_text(figures)}\n")
    listing(data, "silent", SILENT, _silent, limit=limit, as_json=as_json, search=search)


def _silent(row: SilentRow) -> tuple[str, ...]:
    at_ms = row["silent_ms"]
    quiet = ago(at_ms - round(row["quiet_s"] * 1000))
    return readable(row["source"]), quiet, date_text(at_ms), duration_text(row["period_s"])


def _sources_text(figures: Statistics) -> str:
    return "sources: {active:,} active, {silent:,} silent".format_map(figures["sources"])


def timers_line(figures: Statistics) -> str:
    """Count the delayed messages and the sources for `top`. Returns "" if there are neither."""
    parts = []
    if (pending := figures.get("delayed")) and pending["messages"]:  # an older broker reports none
        parts.append(f"delayed messages: {pending['messages']:,} ({size(pending['bytes'])})")
    if "sources" in figures:
        parts.append(_sources_text(figures))
    return "; ".join(parts)
