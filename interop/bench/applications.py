"""A whole application: a handler in this broker, against Mosquitto with paho beside it.

All devices report at once, and report again when the application has handled every reading.

    ingest    the application parses each reading, and answers only the last device
    reply     the application answers each reading with a QoS 1 command

A handler answers with ``message.publish``, unless its row names ``broker.publish``.
"""

import argparse
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.stacks import RunningStack, Stack, own_stacks, paho_stack
from interop.bench.turns import Figures, compare_in_turns

JOBS: Final = ("ingest", "reply")

_PARSER: Final = """\
import itertools, sys
port, answers_every, counter = int(sys.argv[1]), int(sys.argv[2]), itertools.count(1)

def reply_topic(payload):
    device = int.from_bytes(payload[:4])
    return None if next(counter) % answers_every else f"f/{device}/cmd"
"""
_HANDLER: Final = """
@broker.handler("app", "f/+/up")
{define} handle(message):
    if topic := reply_topic(message.payload):
        {publish}(topic, message.payload{options})
"""
_BATCH_HANDLER: Final = """
@broker.handler("app", "f/+/up", batch=500)
{define} handle(messages):
    for message in messages:
        if topic := reply_topic(message.payload):
            message.publish(topic, message.payload)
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


def _handler(define: str, publish: str, options: str = "") -> str:
    return _HANDLER.format(define=define, publish=publish, options=options)


HANDLERS: Final = {
    "async def": _handler("async def", "message.publish"),
    "async def, batch=500": _BATCH_HANDLER.format(define="async def"),
    "def": _handler("def", "message.publish"),
    "def, batch=500": _BATCH_HANDLER.format(define="def"),
    "async def, broker.publish": _handler("async def", "await broker.publish"),
    "def, broker.publish": _handler("def", "broker.publish_blocking"),
    "async def, broker.publish, wait=False": _handler(
        "async def", "await broker.publish", ", wait=False"
    ),
    "def, broker.publish, wait=False": _handler("def", "broker.publish_blocking", ", wait=False"),
}


def stacks_of(arguments: argparse.Namespace) -> list[Stack]:
    """Return the paho program if there is a Mosquitto, and then the chosen handlers."""
    paho = paho_stack("paho", _PARSER + _PAHO, arguments)
    stacks = [] if paho is None else [paho]
    for name in arguments.handlers:
        stacks += own_stacks(name, _PARSER + HANDLERS[name], arguments)
    return stacks


class Application:
    """A running application with its devices. Raises Lost.

    exits: ends the processes and the connections.
    """

    def __init__(self, exits: ExitStack, stack: Stack, job: str, devices: int) -> None:
        self._answers_every = devices if job == "ingest" else 1
        self._running = RunningStack(exits, stack, self._answers_every)
        self._fleet = exits.enter_context(closing(Fleet(self._running.port)))
        self._clients = self._fleet.connect("device", devices, "f/{n}/cmd")

    def turn(self, seconds: float) -> Figures:
        """Let all devices report again and again, for at least this time."""
        fleet, every = self._fleet, self._answers_every
        before, began_s = fleet.published, time.monotonic()
        while time.monotonic() < began_s + seconds:
            for device, client in enumerate(self._clients):
                client.publish(b"f/%d/up" % device, device)
            fleet.until(
                lambda: fleet.delivered * every == fleet.published and not fleet.answers_due
            )
        rate = (fleet.published - before) / (time.monotonic() - began_s)
        return {"readings per second": rate, "MB": self._running.resident_mb()}


def compare(job: str, stacks: Sequence[Stack], *, devices: int, seconds: float, repeat: int) -> str:
    """Run one job on all stacks, and return a table."""
    raise_file_limit()
    with ExitStack() as exits:
        turns = [partial(Application(exits, one, job, devices).turn, seconds) for one in stacks]
        return compare_in_turns(job, stacks, turns, repeat)
