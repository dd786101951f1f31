"""The command `subscribe`, which prints live messages from the control socket."""

import base64
import json
from collections.abc import Iterator
from contextlib import closing, suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from broker_ext.admin.client import PAYLOAD_BYTES_MAX, live_batches
from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.options import DataOption, JsonOption
from broker_ext.cli.printing import escaped, readable, size
from broker_ext.config.data_directory import DEFAULT_DATA
from storage.system.timeline import iso_date

if TYPE_CHECKING:
    from broker_ext.admin.responses import LiveMessage

app = typer.Typer()

EVENTS_NOTE: Final = (
    "most events are published only while a client, handler or sink subscribes to them, and this "
    "command is no subscriber. They also need the option `events` or `receipts`"
)


@app.command()
def subscribe(
    filters: Annotated[
        list[str], typer.Argument(metavar="FILTER", help="One or more topic filters, such as '#'.")
    ],
    count: Annotated[
        int | None, typer.Option(min=1, metavar="N", help="Exit after this many messages.")
    ] = None,
    data: DataOption = DEFAULT_DATA,
    as_json: JsonOption = False,
) -> None:
    """Print live messages, until you press Ctrl-C.

    Each line has the time, the topic, the publisher and the payload. With --json, prints one object
    per line. The command is no subscriber: nothing is queued for it, and it gets no retained
    messages. The filter '#' omits the topics that begin with $.
    """
    with suppress(KeyboardInterrupt):
        for message in islice(_messages(data, filters), count):
            typer.echo(json.dumps(message) if as_json else _line(message))


def _messages(data: Path, filters: list[str]) -> Iterator[LiveMessage]:
    """Yield the messages, and report the start and each gap on stderr. Raises CannotOperate."""
    with closing(live_batches(data, filters)) as batches:
        for number, batch in enumerate(batches):
            if number == 0:
                typer.echo(f"watching {' '.join(map(readable, filters))}", err=True)
                if any(one.startswith("$events/") for one in filters):
                    typer.echo(EVENTS_NOTE, err=True)
            if skipped := batch["skipped"]:
                messages = f"{skipped:,} message{'' if skipped == 1 else 's'}"
                typer.echo(f"amqtt-durable: cannot keep up, and has skipped {messages}", err=True)
            yield from batch["messages"]
    raise CannotOperate("the broker has stopped")


def _line(message: LiveMessage) -> str:
    payload = message["payload"]
    notes = ["retain"] if message["retain"] else []
    if message["encoding"] == "base64":
        payload = base64.b64decode(payload).hex(" ")
        notes.append("binary")
    if message["payload_bytes"] > PAYLOAD_BYTES_MAX:
        notes.append(f"first {size(PAYLOAD_BYTES_MAX)} of {size(message['payload_bytes'])}")
    elif not payload:
        notes.append("empty")
    source = ", ".join([f"from {readable(message['origin']) or 'the broker'}", *notes])
    parts = iso_date(message["at_ms"]), readable(message["topic"]), f"({source})", escaped(payload)
    return "  ".join(filter(None, parts))
