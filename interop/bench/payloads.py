"""The cost of ``payload=`` and named levels: ``python -m interop.bench.payloads``.

One device publishes JSON readings with QoS 1, in bursts. Each handler is a plain ``def`` that finds
the room and the temperature, and answers the last reading of a burst. A *typed* handler uses
``message.params`` and ``message.data``. The others split the topic, and call ``json.loads``.

A payload is filled up to its size with a list of numbers, which both kinds of handler decode.
"""

import argparse
import itertools
import time
from contextlib import ExitStack
from functools import partial
from typing import Final

from broker_ext.wire import PUBACK_HEAD, publish_head, two_bytes
from interop.bench.client import Link, Lost
from interop.bench.stacks import RunningStack, Stack, add_stack_arguments, own_stacks
from interop.bench.turns import Figures, compare_in_turns

TOPIC: Final = b"sensors/hall"
BURST_MAX: Final = 500
BURST_BYTES: Final = 4_000_000
ANSWER: Final = publish_head(0x30, b"done", 0)

_PROGRAM: Final = """
import dataclasses, itertools, json
burst, counter = int(sys.argv[2]), itertools.count(1)

@dataclasses.dataclass
class Reading:
    celsius: float
    samples: list[float]

@broker.handler("app", {arguments}, batch={batch})
def handle(given):
    for message in {messages}:
        room, celsius = {values}
        if not next(counter) % burst:
            message.publish("done", qos=0)
"""
_KINDS: Final = {
    "json.loads": (
        '"sensors/+"',
        'message.topic.split("/")[1], json.loads(message.payload)["celsius"]',
    ),
    "typed": ('"sensors/{room}", payload=Reading', 'message.params["room"], message.data.celsius'),
}


def _reading(size: int) -> bytes:
    empty = b'{"celsius":21.5,"samples":[%b0]}'
    return (empty % (b"21.5," * ((size - len(empty % b"")) // 5))).ljust(size)


def _stacks(batch: int | None, arguments: argparse.Namespace) -> list[Stack]:
    stacks = []
    for name, (declared, values) in _KINDS.items():
        messages = "given" if batch else "[given]"
        source = _PROGRAM.format(arguments=declared, batch=batch, messages=messages, values=values)
        stacks += own_stacks(name, source, arguments)
    return stacks


class _Application:
    """A running stack with its device. Raises Lost."""

    def __init__(self, exits: ExitStack, stack: Stack, size: int) -> None:
        self._count = max(min(BURST_MAX, BURST_BYTES // size), 1)
        self._running = RunningStack(exits, stack, self._count)
        head, payload = publish_head(0x32, TOPIC, 2 + size), _reading(size)
        ids = [two_bytes(number) for number in range(1, self._count + 1)]
        self._burst = b"".join(head + packet_id + payload for packet_id in ids)
        self._answer_bytes = len(ANSWER) + sum(len(PUBACK_HEAD + one) for one in ids)

    def turn(self, seconds: float) -> Figures:
        """Send bursts for at least this time, each after the answer to the last."""
        link = Link(self._running.port, "device", clean=True)
        link.subscribe("done", 0)
        began_s, cpu_s, sent = time.monotonic(), self._running.cpu_s(), 0
        while time.monotonic() < began_s + seconds:
            link.send(self._burst)
            if ANSWER not in link.take(self._answer_bytes):
                raise Lost("the handler has not answered")
            sent += self._count
        figures = {
            "messages per second": sent / (time.monotonic() - began_s),
            "CPU µs per message": (self._running.cpu_s() - cpu_s) * 1e6 / sent,
        }
        link.leave()
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.payloads", description=__doc__)
    add = parser.add_argument
    add("--bytes", nargs="+", type=int, default=[50, 1_000_000], help="[50 1000000]")
    add("--seconds", type=float, default=0.5, help="of each turn  [0.5]")
    add("--repeat", type=int, default=7, help="rounds  [7]")
    add_stack_arguments(parser)
    arguments = parser.parse_args()
    for size, batch in itertools.product(arguments.bytes, (None, BURST_MAX)):
        stacks = _stacks(batch, arguments)
        with ExitStack() as exits:
            applications = [_Application(exits, stack, size) for stack in stacks]
            turns = [partial(one.turn, arguments.seconds) for one in applications]
            title = f"{size:,} bytes, batch={batch}"
            print(compare_in_turns(title, stacks, turns, arguments.repeat), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
