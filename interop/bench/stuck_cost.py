"""Measures what ten stuck subscribers cost the other clients of a broker with the default options.

The stuck subscribers never read, and small messages fill their queues to the common limit. The
other traffic is a stream of small messages, and a viewer that stays 60 large frames behind. Each
row shows the broker's CPU time for that traffic, without and with the stuck subscribers. That time
leaves out the stuck messages that are dropped once, to make room for the viewer's queue.

A pause is the most CPU time that the broker has spent during one ping, so other load on the machine
can only make it too long. Pauses are measured while large messages displace the stuck queues, and
while all stuck subscribers leave at once. With receipts, an offline backend collects them.
"""

import argparse
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from broker_ext.wire import Puback, Publish, encode
from interop.bench.brokers import Broker, cpu_seconds, fresh, kind_of_store
from interop.bench.client import Link, make_sessions
from interop.bench.table import table

STUCK = 10
ROWS = (
    ("clean sessions", "stuck", False),
    ("groups", "$share/g{}/stuck", False),
    ("clean sessions with receipts", "stuck", True),
    ("groups with receipts", "$share/g{}/stuck", True),
)
"""Name, the filter of each stuck subscriber, and whether its messages get receipts."""
FILLING = 52_000
"""With ten recipients, this many messages of 100 bytes exceed the common limit."""
WINDOW = 100
FRAME_BYTES = 200_000
FRAMES_BEHIND = 60
LARGE_BYTES = 15_000_000
PINGREQ = b"\xc0\x00"
PUBACK_BYTES = 4


def send(source: Link, topic: bytes, size: int, count: int) -> None:
    """Publish up to a window of messages with QoS 1, and wait for their acknowledgements."""
    payload = bytes(size)
    source.send(b"".join(encode(Publish(2, topic, n + 1, payload, None)) for n in range(count)))
    source.take(count * PUBACK_BYTES)


def acknowledge(link: Link, topic: bytes, size: int, count: int) -> None:
    """Read and acknowledge messages that ``send`` has published."""
    packet_bytes = len(encode(Publish(2, topic, 1, bytes(size), None)))
    ids = [link.take(packet_bytes)[-size - 2 : -size] for _ in range(count)]
    link.send(b"".join(encode(Puback(int.from_bytes(one))) for one in ids))


def wait_until_idle(broker: Broker) -> None:
    """Wait until the broker has dropped what it has to drop. Pings alone count as idle."""
    before_s = -1.0
    while (now_s := broker.cpu_s()) - before_s > 0.08:
        before_s = now_s
        time.sleep(1)


def traffic_s(broker: Broker, source: Link, reader: Link, scale: float) -> tuple[float, float]:
    """Return the broker's CPU time for the small messages, and for the viewer's frames."""
    began_s = broker.cpu_s()
    for _ in range(int(1000 * scale)):
        send(source, b"t", 100, WINDOW)
        acknowledge(reader, b"t", 100, WINDOW)
    small_s = broker.cpu_s() - began_s
    send(source, b"t", FRAME_BYTES, FRAMES_BEHIND)
    wait_until_idle(broker)
    began_s = broker.cpu_s()
    for _ in range(int(2000 * scale)):
        send(source, b"t", FRAME_BYTES, 1)
        acknowledge(reader, b"t", FRAME_BYTES, 1)
    frames_s = broker.cpu_s() - began_s
    acknowledge(reader, b"t", FRAME_BYTES, FRAMES_BEHIND)
    return small_s, frames_s


@contextmanager
def pauses(broker: Broker) -> Iterator[list[float]]:
    """Yield a list of the broker's CPU time during each ping. Ends when the broker is idle."""
    pinger, has_ended = Link(broker.port, "pinger", clean=True), threading.Event()
    spent_s: list[float] = []

    def ping() -> None:
        while not has_ended.wait(0.002):
            began_s = cpu_seconds(broker.pid)
            pinger.send(PINGREQ)
            pinger.take(len(PINGREQ))
            spent_s.append(cpu_seconds(broker.pid) - began_s)

    thread = threading.Thread(target=ping)
    thread.start()
    try:
        yield spent_s
        wait_until_idle(broker)
    finally:
        has_ended.set()
        thread.join()
        pinger.sock.close()


def measure(topic_filter: str, scale: float, *, has_receipts: bool) -> list[str]:
    """Return the cells of one row."""
    options = {"receipts": ["stuck"]} if has_receipts else {}
    with fresh(kind_of_store("sqlite"), options) as broker, ExitStack() as stack:

        def connect(name: str, subscription: str = "") -> Link:
            link = Link(broker.port, name, clean=True)
            stack.enter_context(link.sock)
            if subscription:
                link.subscribe(subscription, 1)
            return link

        if has_receipts:
            make_sessions(broker.port, [("backend", "$events/dropped/#")])
        source, reader = connect("source"), connect("reader", "t")
        alone_s = traffic_s(broker, source, reader, scale)
        stuck = [connect(f"stuck{n}", topic_filter.format(n)) for n in range(STUCK)]
        for _ in range(int(FILLING * scale) // WINDOW):
            send(source, b"stuck", 100, WINDOW)
        wait_until_idle(broker)
        beside_s = traffic_s(broker, source, reader, scale)
        with pauses(broker) as displacing_s:
            for _ in range(3):
                send(source, b"t", int(LARGE_BYTES * scale), 1)
        with pauses(broker) as leaving_s:
            for link in stuck:
                link.sock.close()
    costs = [f"{one:.2f} / {other:.2f}" for one, other in zip(alone_s, beside_s, strict=True)]
    return [*costs, f"{max(displacing_s):.2f}", f"{max(leaving_s):.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the load")
    parser.add_argument("--only", help="the name of one row")
    options = parser.parse_args()
    rows = [
        [name, *measure(topic_filter, options.scale, has_receipts=has_receipts)]
        for name, topic_filter, has_receipts in ROWS
        if options.only in (None, name)
    ]
    costs = ["small messages, s without / with", "frames, s without / with"]
    print(table(["stuck", *costs, "pause when displaced, s", "pause when leaving, s"], rows))


if __name__ == "__main__":
    main()
