"""What the clients saw, against the promises. A message is known by its serial number."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

EXAMPLES = 5


class Consumer(NamedTuple):
    """A subscriber, or all members of a shared subscription together.

    owed: the acknowledged messages that match its filter.
    received: what it got, in its order.
    """

    name: str
    owed: set[int]
    received: list[int]

    @property
    def missing(self):
        return self.owed.difference(self.received)


def violations(consumers, watchers, exactly_once):
    """A sentence for each broken promise.

    watchers: those of the consumers that subscribe to everything.
    exactly_once: the messages of QoS 2.
    """
    found = []
    for consumer in consumers:
        if lost := sorted(consumer.missing):
            found.append(f"{consumer.name} lost {len(lost)}: {lost[:EXAMPLES]}")
        counts = Counter(consumer.received)
        if again := [serial for serial, n in counts.items() if n > 1 and serial in exactly_once]:
            found.append(f"{consumer.name} got {len(again)} of QoS 2 again: {again[:EXAMPLES]}")
    differences = (_first_difference(watchers[0], other) for other in watchers[1:])
    return [*found, *filter(None, differences)]


def _first_difference(one, other):
    """QoS 1 may come again, so the first arrival counts. A loss is not reported here once more."""
    both = set(one.received).intersection(other.received)
    orders = (dict.fromkeys(filter(both.__contains__, w.received)) for w in (one, other))
    for place, (first, second) in enumerate(zip(*orders, strict=True), 1):
        if first != second:
            return f"message {place} is {first} for {one.name}, and {second} for {other.name}"
    return ""
