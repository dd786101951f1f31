"""What each consumer holds, counted from sizes by topic and block."""

from __future__ import annotations

import random

import pytest

from broker_ext.retention.backlog_scan import OFFSET_MAX, BacklogScan
from storage.api import BacklogOwner, TopicSizes
from storage.rows.blocks import ONE_MESSAGE
from storage.topics.filters import matches

TOPICS = (b"a", b"a/b", b"a/c", b"b", b"b/c", b"$SYS/a")
FILTERS = (*TOPICS, b"#", b"a/#", b"+/c", b"+", b"none")


@pytest.mark.parametrize("seed", range(50))
def test_a_census_says_what_counting_one_by_one_would(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - it chooses cases
    blocks = [
        (first, rng.choice(TOPICS), rng.randint(1, 5), rng.randint(1, 999))
        for first in range(10, 200, 10)
    ]
    holders = [
        BacklogOwner(
            position=0,
            consumer_id=number,
            client_id=b"%d" % number,
            after=rng.randrange(0, 200, 10),
            filters=tuple((f, rng.randrange(0, 200, 10)) for f in rng.sample(FILTERS, 3)),
            under_way=(),
        )
        for number in range(8)
    ]
    census = BacklogScan(200)
    for holder in holders:
        census.add_holder(holder)
    for topic in TOPICS:
        of_topic = tuple((b[0], b[2] * ONE_MESSAGE + b[3]) for b in blocks if b[1] == topic)
        if of_topic:
            census.add_sizes(TopicSizes(topic, of_topic))

    def needs(holder: BacklogOwner, first: int, topic: bytes) -> int:
        """How many filters bring it."""
        return sum(
            matches(f, topic) and first > max(holder.after, begin) for f, begin in holder.filters
        )

    for holding in map(census.weigh, holders):
        held = [b for b in blocks for _ in range(needs(holding.holder, b[0], b[1]))]
        assert holding.messages == sum(count for _, _, count, _ in held)
        assert holding.bytes == sum(size for _, _, _, size in held)
        assert holding.oldest == min((first for first, *_ in held), default=OFFSET_MAX)
    unassigned = [b for b in blocks if not any(needs(h, b[0], b[1]) for h in holders)]
    assert all(b[0] <= census.needed_after(b[1]) for b in unassigned)
    assert census.unneeded_after == min((b[0] - 1 for b in unassigned), default=200)
