"""Measures the memory that stuck subscribers add to a broker with the default options.

Half of the subscribers are clean sessions, and each of the others is the only member of a group.
They subscribe with QoS 1, and never read. A publisher then sends more than the queues can take.
Each row starts a new broker, and shows how far its peak resident memory has risen. The CPU time
includes shortening the full queues. ``stuck_cost`` measures what other clients notice.
"""

import argparse

from broker_ext.wire import Publish, encode
from interop.bench.brokers import cpu_seconds, fresh, kind_of_store
from interop.bench.client import Link
from interop.bench.table import number, table

LOADS = (
    ("20 B to all", 20, 10_000, False),
    ("20 B to each", 20, 400_000, True),
    ("2 kB to each", 2000, 150_000, True),
    ("100 kB to all", 100_000, 2000, False),
    ("100 kB to each", 100_000, 10_000, True),
)
"""Name, payload size, number of messages, and whether each subscriber has its own topic."""
WINDOW = 100
PUBACK_BYTES = 4


def measure(subscribers: int, size: int, count: int, *, has_own_topics: bool) -> list[str]:
    """Return the added MiB, and the most CPU time that one window of messages has taken."""
    topics = [f"t/{n if has_own_topics else 0}" for n in range(subscribers)]
    with fresh(kind_of_store("sqlite")) as broker:
        stuck = [Link(broker.port, f"stuck{n}", clean=True) for n in range(subscribers)]
        for n, (link, topic) in enumerate(zip(stuck, topics, strict=True)):
            link.subscribe(f"$share/g{n}/{topic}" if n % 2 else topic, 1)
        source = Link(broker.port, "source", clean=True)
        before, longest_s, payload = broker.peak_bytes(), 0.0, bytes(size)
        for first in range(0, count, WINDOW):
            names = (topics[(first + n) % subscribers].encode() for n in range(WINDOW))
            packets = (Publish(2, name, n, payload, None) for n, name in enumerate(names, 1))
            data, began = b"".join(map(encode, packets)), cpu_seconds(broker.pid)
            source.send(data)
            source.take(WINDOW * PUBACK_BYTES)
            longest_s = max(longest_s, cpu_seconds(broker.pid) - began)
        added = broker.peak_bytes() - before
        for link in (*stuck, source):
            link.sock.close()
    return [number(added / (1 << 20)), number(longest_s * 1000)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--subscribers", type=int, default=200)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the number of messages")
    options = parser.parse_args()
    rows = [
        [name, *measure(options.subscribers, size, int(count * options.scale), has_own_topics=own)]
        for name, size, count, own in LOADS
    ]
    print(table(["messages", "added MiB", f"most CPU for {WINDOW} messages, ms"], rows))


if __name__ == "__main__":
    main()
