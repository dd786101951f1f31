"""The commands `top`, `history`, `retained`, `events`, `groups` and `figures`.

Each command queries the running broker through its control socket, and prints the result.
"""

import contextlib
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from broker_ext.admin.client import ANSWER_S, call, pages
from broker_ext.cli.advice import locate_cures
from broker_ext.cli.checks import check_lines, shown_by_losses, unhealthy_checks
from broker_ext.cli.options import DataOption, JsonOption, LimitOption
from broker_ext.cli.printing import (
    event_line,
    history_line,
    listing,
    loss_lines,
    missing_shards,
    print_json,
    print_losses,
    readable,
    warn_if_incomplete,
)
from broker_ext.cli.tables import print_wrapped
from broker_ext.config.data_directory import DEFAULT_DATA
from storage.system.timeline import date_text

if TYPE_CHECKING:
    from broker_ext.admin.responses import (
        EventPage,
        GroupRow,
        History,
        LossReport,
        QueueRow,
        RetainedRow,
    )

app = typer.Typer()

GROUP: Final = ("group", "kind", "connected", "stored", "backlog", "lag", "waiting", "in flight")
RETAINED: Final = ("topic", "QoS", "bytes", "from", "expires")
NO_LIMIT: Final = 1 << 60


@app.command()
def top(
    data: DataOption = DEFAULT_DATA,
    once: Annotated[bool, typer.Option("--once", help="Print once and exit.")] = False,
    every: Annotated[
        float, typer.Option(min=0.5, metavar="SECONDS", help="Refresh interval in seconds.")
    ] = 2,
) -> None:
    """Watch traffic, backlogs and losses, until you press q."""
    from broker_ext.cli import top as live  # noqa: PLC0415 - rich is for this only

    with contextlib.suppress(KeyboardInterrupt):
        live.run(data, is_once=once, pause_s=every)


@app.command()
def history(data: DataOption = DEFAULT_DATA, as_json: JsonOption = False) -> None:
    """Show the history's size, losses and sessions at risk."""
    losses: LossReport = call(
        data, "losses"
    )  # counts the backlogs, which the forecast of `history` uses
    found: History = call(data, "history")
    warn_if_incomplete(found, losses)
    if as_json:
        print_json({**found, "losses": losses})
        return
    queues: list[QueueRow] = call(data, "outbox_backlog")
    locate_cures(losses["parked"], data)
    checks = check_lines(unhealthy_checks(data), shown_by_losses(losses, queues))
    for line in (*checks, history_line(found, losses), *loss_lines(losses, queues)):
        print_wrapped(line)
    if losses["recent"]:
        typer.echo()
        print_losses(losses["recent"])


@app.command()
def retained(
    topic_filter: Annotated[
        str, typer.Argument(metavar="[FILTER]", help="An MQTT topic filter.", show_default=False)
    ] = "",
    delete: Annotated[
        bool, typer.Option("--delete", help="Delete the retained messages that match FILTER.")
    ] = False,
    data: DataOption = DEFAULT_DATA,
    limit: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Maximum number to list or delete.  [default: 1000; all with --delete]",
        ),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """List retained messages, or delete them.

    Without FILTER, all are listed. The filter '#' omits the topics that begin with $.
    """
    if not delete:
        which = {"topic_filter": topic_filter} if topic_filter else {}
        listing(
            data, "retained", RETAINED, _retained, limit=limit or 1000, as_json=as_json, **which
        )
        return
    if not topic_filter:
        raise typer.BadParameter(
            "--delete needs a FILTER; '#' matches all topics without a leading $"
        )
    found = pages(data, "retained", limit or NO_LIMIT, topic_filter=topic_filter)
    topics = [one["topic"] for one in found["retained"]]
    deleted = sum(call(data, "retained_delete", topic=topic)["deleted"] for topic in topics)
    typer.echo(f"{deleted} retained message{'' if deleted == 1 else 's'} deleted")
    if found["more"]:
        typer.echo(f"more may match; `--limit` is {limit}")


def _retained(one: RetainedRow) -> tuple[str, ...]:
    expires = date_text(one["expires_ms"]) if one["expires_ms"] else "-"
    counts = str(one["qos"]), str(one["payload_bytes"])
    return (readable(one["topic"]), *counts, readable(one["origin"]), expires)


@app.command()
def events(
    client_id: Annotated[
        str,
        typer.Argument(
            metavar="[CLIENT_ID]", help="Show only this client's events.", show_default=False
        ),
    ] = "",
    data: DataOption = DEFAULT_DATA,
    kind: Annotated[str, typer.Option(help="Show only events of this kind, such as reset.")] = "",
    follow: Annotated[bool, typer.Option("--follow", help="Keep printing new events.")] = False,
    limit: LimitOption = 100,
    as_json: JsonOption = False,
) -> None:
    """List connects, disconnects, resets and other events.

    With --json, prints one object per line.
    """
    which: dict[str, Any] = {"client_id": client_id, "kind": kind, "limit": limit}
    wait_s = int(ANSWER_S) if follow else 0
    after = 0
    missing: set[int] = set()
    while True:
        found: EventPage = call(data, "events", after=after, wait_s=wait_s, **which)
        if missing_shards(found) != missing:
            missing = missing_shards(found)
            warn_if_incomplete(found)
        for event in found["events"]:
            typer.echo(json.dumps(event) if as_json else event_line(event))
        after = found["next"]
        if not follow:
            return


@app.command()
def groups(
    data: DataOption = DEFAULT_DATA, limit: LimitOption = 1000, as_json: JsonOption = False
) -> None:
    """List shared subscriptions.

    The column `connected` counts online members, and `stored` counts members with a persistent
    session. `backlog` counts queued and in-flight messages. `lag` is the number of offsets by which
    the group is behind the newest message. `waiting` counts the messages in memory that are not
    assigned to a member yet.
    """
    listing(data, "groups", GROUP, _group, limit=limit, as_json=as_json)


def _group(row: GroupRow) -> tuple[str, ...]:
    members = row["members"], row["durable_members"]
    messages = row.get("backlog", "-"), row["lag"], row["waiting"], row["under_way"]
    kind = "persistent" if row["durable"] else "clean"
    return (readable(row["name"]), kind, *map(str, members + messages))


@app.command()
def figures(data: DataOption = DEFAULT_DATA, as_json: JsonOption = False) -> None:
    """Print the broker's counters since its start.

    `writing` is False while the store cannot write. `waiting_bytes` is the size of the data that is
    not committed yet.
    """
    found = call(data, "figures")
    warn_if_incomplete(found)
    if as_json:
        print_json(found)
        return
    for name, value in _flat(found):
        typer.echo(f"{readable(name):<34} {readable(str(value))}".rstrip())


def _flat(found: dict[str, Any], within: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in found.items():
        if isinstance(value, dict):
            yield from _flat(value, f"{within}{name}.")
        else:
            yield within + name, value
