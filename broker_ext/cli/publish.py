"""The command `publish`, which publishes a message through the control socket."""

import base64
import math
import os
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from broker_ext.admin.client import PAYLOAD_BYTES_MAX, call
from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.options import DataOption, JsonOption, duration
from broker_ext.cli.printing import print_json
from broker_ext.config.data_directory import DEFAULT_DATA
from storage.system.timeline import date_text

if TYPE_CHECKING:
    from broker_ext.admin.responses import OvertakenCommands, Published

app = typer.Typer()

NOT_QUEUED: Final = {
    True: "not queued for any offline session",
    False: "not queued: no online client subscribes to the topic, "
    "and no offline session with QoS 1 or 2",
}
"""By ``has_subscribers``. Only the store knows the QoS 0 subscriptions of offline sessions."""


@app.command()
def publish(  # noqa: PLR0913 - each is an option
    topic: Annotated[str, typer.Argument(metavar="TOPIC", help="Topic of the message.")],
    message: Annotated[
        str | None,
        typer.Argument(metavar="[MESSAGE]", help="The payload, as text.", show_default=False),
    ] = None,
    *,
    file: Annotated[
        typer.FileBinaryRead | None,
        typer.Option(metavar="FILE", help="Read the payload from this file. Use - for stdin."),
    ] = None,
    qos: Annotated[int, typer.Option(min=0, max=2, help="QoS of the message.")] = 1,
    retain: Annotated[bool, typer.Option("--retain", help="Retain the message.")] = False,
    expiry: Annotated[
        int | None,
        typer.Option(parser=duration, metavar="TIME", help="Message expiry, such as 10min."),
    ] = None,
    delay: Annotated[
        int | None,
        typer.Option(parser=duration, metavar="TIME", help="Publish after this time, such as 2m."),
    ] = None,
    key: Annotated[
        str | None,
        typer.Option("--key", metavar="KEY", help="Replace the delayed message with this key."),
    ] = None,
    content_type: Annotated[str, typer.Option(help="MQTT 5 Content Type.")] = "",
    response_topic: Annotated[str, typer.Option(help="MQTT 5 Response Topic.")] = "",
    correlation_data: Annotated[str, typer.Option(help="MQTT 5 Correlation Data.")] = "",
    user_property: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="MQTT 5 User Property. Repeatable."),
    ] = None,
    data: DataOption = DEFAULT_DATA,
    as_json: JsonOption = False,
) -> None:
    """Publish a message, and wait until it is committed.

    Give the payload as MESSAGE, which may be '', or with --file. With --delay, the broker stores
    the message until it is due, and --expiry counts from then. `delayed` lists such messages.
    A message ends the wait of its topic's commands, which are sent first or dropped.
    """
    if (message is None) == (file is None):
        raise typer.BadParameter("give either MESSAGE or --file")
    if expiry is not None and expiry <= 0:
        raise typer.BadParameter("it must be positive", param_hint="--expiry")
    if key is not None and delay is None:
        raise typer.BadParameter("it needs --delay, which may be 0s", param_hint="--key")
    timing: dict[str, Any] = {} if delay is None else {"delay_ms": delay, "key": key}
    payload = os.fsencode(message or "") if file is None else file.read(PAYLOAD_BYTES_MAX + 1)
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise CannotOperate(f"the payload exceeds {PAYLOAD_BYTES_MAX:,} bytes: use an MQTT client")
    result = call(
        data,
        "publish",
        topic=topic,
        payload=_base64(payload),
        encoding="base64",
        qos=qos,
        retain=retain,
        expiry_s=math.ceil((expiry or 0) / 1000),
        content_type=content_type,
        response_topic=response_topic,
        correlation_data=_base64(os.fsencode(correlation_data)),
        user_properties=[_pair(text) for text in user_property or ()],
        **timing,
    )
    if as_json:
        print_json(result)
    elif delay is None:
        _print_published(result)
    else:
        _print_delayed(result)
    if "commands" in result and not as_json:
        _print_commands(result["commands"], is_delayed=delay is not None)


def _print_commands(commands: OvertakenCommands, *, is_delayed: bool) -> None:
    when, verb = ("if they still wait then, ", "will be") if is_delayed else ("", "were")
    if sent := commands["sent"]:
        typer.echo(f"{when}{sent:,} waiting command(s) {verb} sent first, beyond recall")
    if dropped := commands["dropped"]:
        typer.echo(f"{when}{dropped:,} waiting command(s) of the topic {verb} dropped")


def _print_delayed(result: Published) -> None:
    typer.echo(f"stored, and due at {date_text(result['due_ms'])}")
    if result.get("replaced"):
        typer.echo("it has replaced the pending message with this key")
    if not result["has_subscribers"]:
        typer.echo("the topic has no subscriber so far")


def _print_published(result: Published) -> None:
    if "shard" in result:  # a shard does not know what the other shards have stored
        typer.echo("published")
    elif result["offset"]:
        typer.echo(f"published, and stored at offset {result['offset']}")
    elif result.get("is_sent"):
        typer.echo("published, and sent to its online subscribers")
    else:
        typer.echo(f"published, but {NOT_QUEUED[result['has_subscribers']]}")
        typer.echo("nothing is queued for a QoS 0 subscription")
    if (retained := result.get("retained")) == "absent":
        typer.echo("the topic had no retained message to delete")
    elif retained:
        typer.echo(f"the retained message was {retained}")


def _base64(content: bytes) -> str:
    return base64.b64encode(content).decode()


def _pair(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals:
        raise typer.BadParameter("write it as NAME=VALUE", param_hint="--user-property")
    return name, value
