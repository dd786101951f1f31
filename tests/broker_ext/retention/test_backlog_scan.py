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
def test_a_backlog_scan_says_what_counting_one_by_one_would(seed: int) -> None:
    rng = random.Random(seed)  # noqa: S311 - it chooses cases
    blocks = [
        (first, rng.choice(TOPICS), rng.randint(1, 5), rng.randint(1, 999))
        for first in range(10, 200, 10)
    ]
    backlog_owners = [
        BacklogOwner(
            position=0,
            consumer_id=number,
            client_id=b"%d" % number,
            after=rng.randrange(0, 200, 10),
            filters=tuple((f, rng.randrange(0, 200, 10)) for f in rng.sample(FILTERS, 3)),
            in_flight=(),
        )
        for number in range(8)
    ]
    scan = BacklogScan(200)
    for owner in backlog_owners:
        scan.add_owner(owner)
    for topic in TOPICS:
        of_topic = tuple((b[0], b[2] * ONE_MESSAGE + b[3]) for b in blocks if b[1] == topic)
        if of_topic:
            scan.add_sizes(TopicSizes(topic, of_topic))

    def needs(owner: BacklogOwner, first: int, topic: bytes) -> int:
        """How many filters bring it."""
        return sum(
            matches(f, topic) and first > max(owner.after, begin) for f, begin in owner.filters
        )

    for backlog in map(scan.weigh, backlog_owners):
        held = [b for b in blocks for _ in range(needs(backlog.owner, b[0], b[1]))]
        assert backlog.messages == sum(count for _, _, count, _ in held)
        assert backlog.bytes == sum(size for _, _, _, size in held)
        assert backlog.oldest == min((first for first, *_ in held), default=OFFSET_MAX)
    unassigned = [b for b in blocks if not any(needs(h, b[0], b[1]) for h in backlog_owners)]
    assert all(b[0] <= scan.needed_after(b[1]) for b in unassigned)
    assert scan.unneeded_after == min((b[0] - 1 for b in unassigned), default=200)
