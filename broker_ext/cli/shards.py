"""The command `shards`: the state of each shard."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Final

import typer

from broker_ext.admin.client import call
from broker_ext.cli.options import DataOption, JsonOption
from broker_ext.cli.printing import escaped, print_json, readable, size
from broker_ext.cli.tables import print_table, print_wrapped
from broker_ext.config.data_directory import DEFAULT_DATA
from broker_ext.metrics.durations import duration_text

if TYPE_CHECKING:
    from broker_ext.admin.shards import ShardReport, ShardRow, SharedLogRow

app = typer.Typer()

COLUMNS: Final = ("shard", "state", "connections", "load", "lag", "node")


@app.command()
def shards(
    data: DataOption = DEFAULT_DATA,
    give_up: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="SHARD",
            help="Stop keeping messages in the shared log for this shard, which is down or "
            "stalled. The shard's sessions may be reset.",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show the state, load and lag of each shard.

    The column `load` is the CPU use, as a share of one core. `lag` counts the records of the shared
    log that a shard has not read yet. Exits with 1 if a shard is not up, or if the shared log
    accepts no messages.
    """
    if give_up is not None:
        done = call(data, "shard_give_up", shard=give_up)
        if as_json:
            print_json(done)
        else:
            typer.echo(f"shard {give_up} is given up: the log is no longer kept for it")
        return
    report: ShardReport = call(data, "shards")
    rows = report["shards"]
    if as_json:
        print_json(report)
    else:
        heads = columns(report)
        print_table(
            heads, [cells(row)[: len(heads)] for row in rows], [list(notes(row)) for row in rows]
        )
        print_wrapped(log_line(report["log"]))
    if report["log"]["trouble"] or not all(map(is_well, rows)):
        raise typer.Exit(1)


def columns(report: ShardReport) -> tuple[str, ...]:
    """Return the headings of the table. The column "node" appears only in a cluster."""
    return COLUMNS if any(row["node"] for row in report["shards"]) else COLUMNS[:-1]


def is_well(row: ShardRow) -> bool:
    """Return whether a shard is up."""
    return row["state"] == "up"


def cells(row: ShardRow) -> tuple[str, ...]:
    """Return the cells of a shard's row, for COLUMNS."""
    is_running = row["state"] not in {"down", "given-up"}
    return (
        str(row["number"]),
        row["state"],
        f"{row['connections']:,}" if is_running else "-",
        f"{row['load']:.0%}" if is_running else "-",
        f"{row['lag']:,} ({duration_text(row['lag_s'])})" if row["lag"] else "0",
        readable(row["node"]) or "-",
    )


def notes(row: ShardRow) -> Iterator[str]:
    """Yield what is wrong with a shard."""
    if row["trouble"]:
        yield f"Shard {row['number']} cannot be reached: {escaped(row['trouble'])}."
    if row["pins_log"]:
        yield f"Shard {row['number']} pins the shared log."


def log_line(log: SharedLogRow) -> str:
    """Describe the shared log."""
    line = "shared log"
    if log["bytes_max"]:
        line += f" {size(log['bytes'])} of {size(log['bytes_max'])}"
    return f"{line}: NOTHING IS ACKNOWLEDGED: {escaped(log['trouble'])}" if log["trouble"] else line
