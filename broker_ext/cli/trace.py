"""`trace`: where a message went."""

from __future__ import annotations

from typing import Annotated, Final

import typer

from broker_ext.admin.client import call
from broker_ext.cli.options import DEFAULT_DATA, DataOption, JsonOption, LimitOption, moment
from broker_ext.cli.printing import date, print_json, readable
from broker_ext.cli.tables import print_table

app = typer.Typer()

LABELS: Final = {"waits": "queued", "under way": "in flight"}
"""Outcomes that are printed differently from their names in JSON."""


@app.command()
def trace(
    what: Annotated[str, typer.Argument(metavar="TOPIC")],
    offset: Annotated[int, typer.Argument(metavar="[OFFSET]", show_default=False)] = 0,
    at: Annotated[
        int | None,
        typer.Option(
            parser=moment,
            metavar="TIME",
            help="The newest at that time: 2026-05-17T08:30, or 2h (ago).",
        ),
    ] = None,
    data: DataOption = DEFAULT_DATA,
    limit: LimitOption = 100,
    as_json: JsonOption = False,
) -> None:
    """Show what became of a message for each subscriber.

    Takes the newest message of TOPIC, or the one at OFFSET. OFFSET alone is enough while the
    message is stored.
    """
    topic, offset = ("", int(what)) if what.isdecimal() and not offset else (what, offset)
    found = call(data, "trace", topic=topic, offset=offset, at_ms=at or 0, limit=limit)
    if as_json:
        print_json(found)
        return
    message = found["message"]
    stored = f", stored {date(message['stored_ms'])}" if "stored_ms" in message else ", deleted"
    typer.echo(f"message {message['offset']} of {readable(message['topic'])}{stored}")
    counts = [
        f"{count:,} {LABELS.get(outcome, outcome)}" for outcome, count in found["counts"].items()
    ]
    typer.echo(f"{', '.join(counts) or 'no persistent subscriber on record'}\n")
    print_table(
        ("subscriber", "outcome", "why"),
        [
            (readable(r["client_id"]), LABELS.get(r["outcome"], r["outcome"]), r["why"])
            for r in found["subscribers"]
        ],
    )
    if found["more"]:
        typer.echo(f"and more; `--limit` is {limit}")
