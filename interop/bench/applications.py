"""A whole application: a handler in this broker, against Mosquitto with paho beside it.

All devices report at once. The next round begins when the application has handled every reading.

    ingest    the application parses each reading, and answers only the last of a round
    reply     the application answers each reading with a QoS 1 command

A handler answers with ``message.publish``, unless its row names ``broker.publish``.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from interop.bench.brokers import Kind, fresh, installed, rss_bytes
from interop.bench.client import Lost
from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.table import median, number, table

JOBS: Final = ("ingest", "reply")

_PARSER: Final = """\
import itertools, sys
port, answers_every, counter = int(sys.argv[1]), int(sys.argv[2]), itertools.count(1)

def reply_topic(payload):
    device = int.from_bytes(payload[:4])
    return None if next(counter) % answers_every else f"f/{device}/cmd"
"""
_HANDLER: Final = """
from broker_ext import DurableBroker
broker = DurableBroker(sys.argv[3], bind=f"127.0.0.1:{{port}}")

@broker.handler("app", "f/+/up")
{define} handle(message):
    if topic := reply_topic(message.payload):
        {publish}(topic, message.payload{options})

broker.run()
"""
_BATCH_HANDLER: Final = """
from broker_ext import DurableBroker
broker = DurableBroker(sys.argv[3], bind=f"127.0.0.1:{{port}}")

@broker.handler("app", "f/+/up", batch=500)
{define} handle(messages):
    for message in messages:
        if topic := reply_topic(message.payload):
            message.publish(topic, message.payload)

broker.run()
"""
_PAHO: Final = """
import socket
from paho.mqtt.client import CallbackAPIVersion, Client

def handle(client, _, message):
    if topic := reply_topic(message.payload):
        client.publish(topic, message.payload, qos=1)

client = Client(CallbackAPIVersion.VERSION2, "app", clean_session=False)
client.on_message = handle
client.on_subscribe = lambda *_: print("subscribed", flush=True)
client.connect("127.0.0.1", port)
client.socket().setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
client.subscribe("f/+/up", qos=1)
client.loop_forever()
"""


@dataclass(frozen=True)
class Program(Kind):
    """A program with an embedded broker. ``program`` is its source.

    The program's arguments are the port, the option ``argument`` and the data directory.
    """

    def command(self, directory: Path, port: int, options: dict[str, Any]) -> Sequence[str]:
        arguments = str(port), str(options["argument"]), str(directory / "data")
        return (sys.executable, "-c", self.program, *arguments)


def _program(name: str, template: str, **parts: str) -> Kind:
    return Program(name, "", _PARSER + template.format(**parts))


def answering_programs() -> list[Kind]:
    """Return the programs that answer with ``message.publish``, with and without ``batch``."""
    forms = ("async def", "def")
    single = [
        _program(define, _HANDLER, define=define, publish="message.publish", options="")
        for define in forms
    ]
    return single + [_program(f"{form}, batch=500", _BATCH_HANDLER, define=form) for form in forms]


def publishing_programs(*, waits: bool) -> list[Kind]:
    """Return the programs that answer through the broker's own methods."""
    options = "" if waits else ", wait=False"
    forms = {"async def": "await broker.publish", "def": "broker.publish_blocking"}
    return [
        _program(
            f"{define}, broker.publish{options}",
            _HANDLER,
            define=define,
            publish=publish,
            options=options,
        )
        for define, publish in forms.items()
    ]


def add_peer_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that ``peer`` reads."""
    add = parser.add_argument
    add("--mosquitto", type=os.path.abspath, metavar="PROGRAM", help="instead of the installed one")
    add(
        "--mosquitto-sqlite", type=os.path.abspath, metavar="PLUGIN", help="makes Mosquitto durable"
    )


def peer(arguments: argparse.Namespace) -> Kind | None:
    """Return the Mosquitto that runs beside a paho program, or None if there is no Mosquitto."""
    name = "mosquitto sqlite" if arguments.mosquitto_sqlite else "mosquitto"
    for kind in installed((), arguments.mosquitto_sqlite, mosquitto=arguments.mosquitto):
        if kind.name == name:
            settings = kind.settings + "max_inflight_messages 100\n"  # as in this broker
            return replace(kind, name=f"{name} with paho", settings=settings)
    return None


def start_client(stack: ExitStack, source: str, port: int, argument: object) -> int:
    """Start a paho program, and return its pid once it has subscribed. Raises Lost."""
    command = sys.executable, "-c", source, str(port), str(argument)
    paho = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    stack.callback(paho.kill)
    if paho.stdout is None or not paho.stdout.readline():
        raise Lost("the paho application has not subscribed")
    return paho.pid


class Application:
    """A running application with its devices. Raises Lost.

    stack: ends the processes and the connections.
    """

    def __init__(self, stack: ExitStack, kind: Kind, job: str, devices: int) -> None:
        every = self._answers_every = devices if job == "ingest" else 1
        broker = stack.enter_context(fresh(kind, {"argument": every}))
        self._pids = [broker.pid]
        if not isinstance(kind, Program):
            self._pids.append(start_client(stack, _PARSER + _PAHO, broker.port, every))
        self._fleet = stack.enter_context(closing(Fleet(broker.port)))
        self._clients = self._fleet.connect("device", devices, "f/{n}/cmd")

    def rate(self, seconds: float) -> float:
        """Run whole rounds for at least this time, and return the readings per second."""
        fleet, every = self._fleet, self._answers_every
        before, began_s = fleet.published, time.monotonic()
        while time.monotonic() < began_s + seconds:
            for device, client in enumerate(self._clients):
                client.publish(b"f/%d/up" % device, device)
            fleet.until(
                lambda: fleet.delivered * every == fleet.published and not fleet.answers_due
            )
        return (fleet.published - before) / (time.monotonic() - began_s)

    def resident_mb(self) -> float:
        """Return the memory of the broker and the application together."""
        return sum(rss_bytes(pid)[0] for pid in self._pids) / 1e6


def compare(kinds: Sequence[Kind], *, devices: int, seconds: float, repeat: int) -> str:
    """Return a table of median rates. The applications take turns, as a machine's speed drifts."""
    raise_file_limit()
    rows = [[kind.name] for kind in kinds]
    heads = ["application"]
    for job in JOBS:
        heads += [f"{job} per second", "MB"]
        with ExitStack() as stack:
            running = [Application(stack, kind, job, devices) for kind in kinds]
            turns = [[one.rate(seconds) for one in running] for _ in range(repeat)]
            for row, one, rates in zip(rows, running, zip(*turns, strict=True), strict=True):
                row.extend((number(median(rates)), number(one.resident_mb())))
    return table(heads, rows)
