"""A program on another host beside a local one: ``python -m interop.bench.remote``.

Each program has its own broker. A remote program attaches with TLS over loopback, either directly
or through a relay that delays each direction by half of a round trip.

In a turn, one device publishes a burst of readings with QoS 1, and the handler answers the last
reading. For commands, the program sends to that device, and waits for each outcome.
"""

import argparse
import os
import queue
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import trustme

from broker_ext.wire import PUBACK_HEAD, Decoder, Publish, publish_head, two_bytes
from interop.bench.brokers import free_port, kind_of_store
from interop.bench.client import HOST, RECV_BYTES, Link
from interop.bench.processes import Process
from interop.bench.stacks import RunningStack, Stack
from interop.bench.turns import Figures, compare_in_turns

SENSORS: Final = 500
TURN_S: Final = 0.3
CALLS_MIN: Final = 20
"""Over a slow link, a turn has this many calls in a row, or as many as fit into ``TURN_S``."""

_PROGRAM: Final = """
import asyncio, sys
from broker_ext import DurableBroker

broker = DurableBroker(sys.argv[3], attach=sys.argv[2] or True)
seen = 0

def count(message, number):
    global seen
    seen += number
    if seen == int(message.payload):
        seen = 0
        message.publish("done", qos=0)

async def handle(message):
    count(message, 1)

broker.handler("single", "single/+")(handle)
broker.handler("concurrent", "concurrent/+", concurrency=20)(handle)

@broker.handler("batch", "batch/+", batch=500)
async def handle_batch(messages):
    count(messages[-1], len(messages))

async def command():
    status = await broker.outcome(await broker.send("device", "open", expiry="1m"))
    assert status.state == "delivered", status

@broker.handler("commands", "commands/{width}")
async def send(message):
    width = int(message.params["width"])
    for _ in range(int(message.payload) // width):
        await asyncio.gather(*(command() for _ in range(width)))
    message.publish("done", qos=0)

async def announce():
    print("subscribed", flush=True)
    await asyncio.Event().wait()

broker.run(announce())
"""


class Load(NamedTuple):
    """A row of the results.

    width: how many messages or commands share a round trip.
    most: how many a turn has over a fast link.
    """

    handler: str
    width: int
    most: int


LOADS: Final = {
    "single calls": Load("single", 1, 2000),
    "concurrency=20": Load("concurrent", 20, 4000),
    "batch=500": Load("batch", 500, 15_000),
    "commands, alone": Load("commands", 1, 100),
    "commands, 50 at a time": Load("commands", 50, 1000),
}


def _delay(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Copy bytes after a delay. Threads keep a millisecond more exactly than an event loop."""
    in_transit: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def read() -> None:
        with suppress(OSError):
            while data := source.recv(RECV_BYTES):
                in_transit.put((time.monotonic() + delay_s, data))
        in_transit.put((0, b""))

    def write() -> None:
        with suppress(OSError):
            for due_s, data in iter(in_transit.get, (0, b"")):
                time.sleep(max(due_s - time.monotonic(), 0))
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for work in (read, write):
        threading.Thread(target=work, daemon=True).start()


def _relay(port: int, target: int, round_trip_s: float, go: Callable[[], None]) -> None:
    """Forward connections until the process is killed."""
    with socket.create_server((HOST, port)) as listener:
        go()
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection((HOST, target))
            except ConnectionRefusedError:  # the broker is starting
                near.close()
                continue
            _delay(near, far, round_trip_s / 2)
            _delay(far, near, round_trip_s / 2)


def _credentials(folder: Path) -> dict[str, str]:
    """Write a certificate and a token, and pass them to later programs. Returns the options."""
    pem, ca, token = (str(folder / name) for name in ("broker.pem", "ca.pem", "attach.token"))
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca)
    authority.issue_cert(HOST).private_key_and_cert_chain_pem.write_to_path(pem)
    Path(token).write_text(os.urandom(16).hex(), encoding="ascii")
    os.environ.update(AMQTT_DURABLE_CA_FILE=ca, AMQTT_DURABLE_TOKEN_FILE=token)
    return {"cert_file": pem, "key_file": pem, "attach_token_file": token}


class _Application:
    """A running program with its broker and its device. Raises Lost.

    remote: the options of the admin listener, or nothing for a local program.
    """

    def __init__(
        self,
        exits: ExitStack,
        name: str,
        *,
        remote: dict[str, str] | None = None,
        round_trip_ms: float = 0,
        checkout: Path | None = None,
    ) -> None:
        port = admin_port = free_port()
        self._round_trip_s = round_trip_ms / 1000
        if round_trip_ms:
            port = free_port()
            relay = Process(partial(_relay, port, admin_port, self._round_trip_s), timeout_s=60)
            exits.enter_context(relay).wait_ready()
            relay.start()
        admin = {"bind": f"{HOST}:{admin_port}", **(remote or {})}
        kind = replace(kind_of_store("sqlite"), options={"admin": admin})
        self.stack = Stack(name, replace(kind, checkout=checkout or kind.checkout), _PROGRAM)
        self._running = RunningStack(exits, self.stack, f"https://{HOST}:{port}" if remote else "")

    def turn(self, load: Load, scale: float) -> Figures:
        """Apply a load, and acknowledge commands until the program has answered."""
        calls = load.most // load.width
        if self._round_trip_s:
            calls = min(calls, max(CALLS_MIN, int(TURN_S / self._round_trip_s)))
        count = load.width * max(int(calls * scale), 1)
        levels = [load.width] if load.handler == "commands" else [n % SENSORS for n in range(count)]
        payload = b"%32d" % count
        burst = b"".join(
            publish_head(0x32, f"{load.handler}/{level}".encode(), 2 + len(payload))
            + two_bytes(packet_id)
            + payload
            for packet_id, level in enumerate(levels, 1)
        )
        link, decoder = Link(self._running.port, "device"), Decoder(server=False, version=4)
        link.subscribe("done", 0)
        link.subscribe("cmd/device", 1)
        began_s, cpu_s, is_done = time.monotonic(), self._running.cpu_s(), False
        link.send(burst)
        while not is_done:
            messages = [one for one in decoder.feed(link.recv()) if isinstance(one, Publish)]
            link.send(b"".join(PUBACK_HEAD + two_bytes(m.packet_id) for m in messages if m.qos))
            is_done = any(not message.qos for message in messages)
        figures = {
            "per second": count / (time.monotonic() - began_s),
            "CPU µs for each": (self._running.cpu_s() - cpu_s) * 1e6 / count,
        }
        link.leave()
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m interop.bench.remote", description=__doc__)
    add = parser.add_argument
    add("--round-trips", nargs="+", type=float, default=[0, 2, 30], metavar="MS", help="[0 2 30]")
    add("--checkout", type=Path, metavar="FOLDER", help="also a local program of another version")
    add("--scale", type=float, default=1, help="a factor for the size of each turn  [1]")
    add("--repeat", type=int, default=5, help="rounds  [5]")
    given = parser.parse_args()
    if not 0 < given.scale <= 4:
        parser.error(
            "--scale must be above 0, and at most 4, so that a burst has enough packet ids"
        )
    with tempfile.TemporaryDirectory(prefix="bench-") as folder, ExitStack() as exits:
        remote = _credentials(Path(folder))
        applications = [_Application(exits, "local")]
        if given.checkout:
            name = f"local, {given.checkout.name}"
            applications.append(_Application(exits, name, checkout=given.checkout.resolve()))
        for ms in given.round_trips:
            name = f"TLS, {ms:g} ms" if ms else "TLS, loopback"
            applications.append(_Application(exits, name, remote=remote, round_trip_ms=ms))
        stacks = [one.stack for one in applications]
        for title, load in LOADS.items():
            turns = [partial(one.turn, load, given.scale) for one in applications]
            print(compare_in_turns(title, stacks, turns, given.repeat), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
