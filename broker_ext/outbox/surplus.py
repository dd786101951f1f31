"""Finds the dead letters that the limits will delete next, so that a loss is reported first."""

from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

from storage.api.outbox import Backlog, Message, OutboxReads, Trim

PAGE: Final = 25
"""Dead letters are read in small pages, because a queue is usually only just beyond its limit."""


class Surplus(NamedTuple):
    """The oldest dead letters of one queue, and the option whose limit they exceed."""

    option: str
    letters: list[Message]


async def find_surplus(
    outbox: OutboxReads, limits: Trim, queues: Sequence[Backlog]
) -> dict[bytes, Surplus]:
    """Return what a ``Trim`` would delete from each queue. Raises StoreError."""
    counts = {one.queue: one for one in queues if one.dead}
    oldest: dict[bytes, deque[Message]] = {name: deque() for name in counts}
    found: dict[bytes, Surplus] = {}
    for _ in range(limits.limit):
        beyond = [one.queue for one in limits.beyond(list(counts.values())) if one.dead]
        for name in beyond:
            if not oldest[name]:
                after = place_of(found[name].letters[-1]) if name in found else (0, 0)
                oldest[name] += await outbox.dead_letters(name, after, PAGE)
        if not (candidates := [oldest[name][0] for name in beyond if oldest[name]]):
            break
        name = min(candidates, key=place_of).queue
        letter, queue = oldest[name].popleft(), counts[name]
        total = sum(one.dead for one in counts.values())
        are_many = queue.dead > limits.queue_max or total > limits.all_max
        option = "max_dead_letters" if are_many else "max_dead_bytes"
        found.setdefault(name, Surplus(option, [])).letters.append(letter)
        size = 0 if letter.message is None else letter.message.size
        counts[name] = queue._replace(dead=queue.dead - 1, dead_bytes=queue.dead_bytes - size)
    return found


def place_of(letter: Message) -> tuple[int, int]:
    """Return a dead letter's place in the order of deletion."""
    return letter.ended_ms, letter.id
