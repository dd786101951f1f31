"""`sessions`, `session`, `kick`, `forget` and `assign`."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Annotated, Any, Final

import typer

from broker_ext.admin.client import call
from broker_ext.cli.broker_or_store import BrokerOrStore, at_broker_or_store
from broker_ext.cli.compat import UnmaskOption
from broker_ext.cli.options import DEFAULT_DATA, DataOption, JsonOption, duration
from broker_ext.cli.printing import (
    ago,
    date,
    event_line,
    lasting,
    listing,
    print_json,
    readable,
    rows,
    size,
)

app = typer.Typer()

COLUMNS: Final = ("client id", "state", "for", "backlog", "oldest", "size", "on reconnect")
MOST: Final = 10_000
"""What a broker counts for a session."""


@app.command()
def sessions(
    data: DataOption = DEFAULT_DATA,
    limit: Annotated[
        int | None,
        typer.Option(min=1, help="Maximum number of rows.  [default: 100; 1000 with --json]"),
    ] = None,
    as_json: JsonOption = False,
    _unmask: UnmaskOption = False,
) -> None:
    """List sessions and their backlogs, the most urgent first.

    backlog: queued and in-flight messages. size: bytes of those that are queued.
    """
    limit = limit or (1000 if as_json else 100)
    listing(data, "sessions", COLUMNS, columns, limit=limit, as_json=as_json)


def columns(row: dict[str, Any]) -> tuple[str, ...]:
    """A session in one line."""
    state = "connected" if row["connected"] else "offline"
    head = readable(row["client_id"]), state, ago(row["since_ms"])
    if row["kind"] == "transient":
        return (*head, "-", "-", "-", "clean session")
    backlog = f"{MOST:,} or more" if row["waits"] == MOST else f"{row['waits']:,}"
    queued_size = size(row["holds"]) if row["holds"] else "-"
    outlook = row["now"]["text"]
    if row["loses_ms"]:
        outlook += f"; loses messages in {lasting(row['loses_ms'] - time.time() * 1000)}"
    if row["near_limit"]:
        outlook += f"; near {row['near_limit']}"
    return (*head, backlog, ago(row["oldest_ms"]), queued_size, outlook)


@app.command()
def session(
    client_id: Annotated[str, typer.Argument(metavar="CLIENT_ID")],
    data: DataOption = DEFAULT_DATA,
    as_json: JsonOption = False,
) -> None:
    """Show a session's subscriptions, backlog and events."""
    found = call(data, "session", client_id=client_id)
    if as_json:
        print_json(found)
        return
    rows(COLUMNS, [columns(found)])
    if found["kind"] == "durable":
        _print_details(found)
    typer.echo("\nevents")
    for event in found["events"]:
        typer.echo(f"  {event_line(event)}")


def _print_details(found: dict[str, Any]) -> None:
    if found["expires_ms"]:
        typer.echo(f"\nexpires        {date(found['expires_ms'])}")
    typer.echo(f"\nuser           {readable(found['user']) or '-'}")
    if found["losses"]:
        typer.echo("\nlosses")
        for one in found["losses"]:
            amount = f", {one['messages']:,} messages" if one["messages"] else ""
            typer.echo(f"  {date(one['at_ms'])} {one['kind']} ({one['reason']}){amount}")
    typer.echo("\nsubscriptions")
    for one in found["subscriptions"]:
        denied = f", denied for {ago(one['denied_ms'])}" if one["denied_ms"] else ""
        typer.echo(f"  {readable(one['filter'])} (QoS {one['qos']}{denied})")
    if found["topics"]:
        typer.echo("\nqueued")
        for one in found["topics"]:
            typer.echo(f"  {one['waits']:>6,}  {readable(one['topic'])}")
    if found["under_way"]:
        typer.echo(f"\nin flight: {found['under_way_count']}")
        heads = "offset", "topic", "packet id", "QoS", "state", "attempts"
        names = "offset", "topic", "packet_id", "qos", "state", "attempts"
        rows(heads, [[readable(str(one[name])) for name in names] for one in found["under_way"]])


@app.command()
def kick(
    client_id: Annotated[str, typer.Argument(metavar="CLIENT_ID")],
    data: DataOption = DEFAULT_DATA,
) -> None:
    """Disconnect a client. A persistent session is kept.

    Exits with 1 if the client is not connected.
    """
    if not call(data, "kick", client_id=client_id)["kicked"]:
        typer.echo("it is not connected")
        raise typer.Exit(1)
    typer.echo("disconnected")


@app.command()
@at_broker_or_store
def forget(
    target: BrokerOrStore,
    client_id: Annotated[str | None, typer.Argument(metavar="CLIENT_ID")] = None,
    user: Annotated[
        str | None, typer.Option(metavar="USER", help="All sessions of this user.")
    ] = None,
    older_than: Annotated[
        int | None,
        typer.Option(
            parser=duration,
            metavar="TIME",
            help="Sessions offline for longer than this: 90d, 12h.",
        ),
    ] = None,
) -> None:
    """Delete sessions with their backlogs.

    A connected client is disconnected, and its will is published. Retained messages stay. Works
    with or without a running broker. Exits with 1 if no session matches.
    """
    if (client_id is None) == (user is None and older_than is None):
        raise typer.BadParameter("name a client id, or choose sessions by --user and --older-than")
    which: dict[str, Any] = {"client_id": client_id}
    if client_id is None:
        which = {"user": user, "older_than_ms": older_than or 0}
    _change_all(partial(target.ask, "forget", **which), "forgotten", "deleted")


@app.command()
@at_broker_or_store
def assign(
    target: BrokerOrStore,
    to: Annotated[str, typer.Option(metavar="USER", help="The new owner.")],
    client_id: Annotated[str | None, typer.Argument(metavar="CLIENT_ID")] = None,
    from_user: Annotated[
        str | None,
        typer.Option("--from", metavar="USER", help="All sessions of this user; '' is anonymous."),
    ] = None,
    all_sessions: Annotated[bool, typer.Option("--all", help="All sessions.")] = False,
) -> None:
    """Hand persistent sessions to a user, with their backlogs.

    A client that is connected as another user is disconnected. Exits with 1 if no session matches.
    """
    if [client_id is not None, from_user is not None, all_sessions].count(True) != 1:
        raise typer.BadParameter("give exactly one of CLIENT_ID, --from and --all")
    ask = partial(
        target.ask,
        "assign",
        user=to,
        client_id=client_id,
        from_user=from_user,
        all_sessions=all_sessions,
    )
    _change_all(ask, "assigned", f"assigned to {readable(to) or 'the anonymous user'}")


def _change_all(ask: Callable[..., dict[str, Any]], key: str, done: str) -> None:
    """Repeat an operation to its last page, and print the sum of ``key``."""
    page = ask()
    changed = page[key]
    while page["next"] is not None:
        page = ask(after=page["next"])
        changed += page[key]
    typer.echo(f"{changed} session{'' if changed == 1 else 's'} {done}")
    if not changed:
        raise typer.Exit(1)
