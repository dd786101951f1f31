"""The cache of recent messages finds a reader's messages without matching unrelated topics.

A prefilter is a cheap test that rules out most topics before they are matched against filters.
"""

from itertools import product

import pytest

from storage.api import Entry
from storage.commit.recent import Recent
from storage.topics.filters import matches
from storage.topics.prefilter import Prefilter, text_of


def names(*levels):
    return [
        name for n in (1, 2, 3) for some in product(levels, repeat=n) if (name := b"/".join(some))
    ]


def test_the_prefilter_never_drops_a_matching_topic():
    topics = names(b"a", b"aa", b"", b"$b")
    closed = names(b"a", b"", b"$b", b"+")
    for topic_filter in (b"#", b"/#", *closed, *(name + b"/#" for name in closed)):
        sieve = Prefilter([topic_filter])
        for some in (topics, topics[::-3], topics[:9] * 2):
            wanted = {topic for topic in some if matches(topic_filter, topic)}
            found = sieve.sift(text_of(some[:5]) + text_of(some[5:]))
            assert found is None or wanted <= found <= set(some), topic_filter
            assert not any(map(sieve.excludes, wanted))


@pytest.mark.parametrize(
    ("topic_filter", "after"), [(b"f/7000/#", 0), (b"+/7000/up", 0), (b"f/#", 6999)]
)
def test_only_the_topics_of_returned_messages_are_matched(topic_filter, after):
    recent, asked = Recent(), []
    for first in range(1, 9000, 500):
        recent.add([Entry(n, b"f/%d/up" % n, b"", 1) for n in range(first, first + 500)], 500)
    found = recent.since(after, [], lambda topic: asked.append(topic) or 1, [topic_filter], 99)
    assert next(found).offset == 7000
    assert asked == [b"f/7000/up"]


def test_unrelated_topics_of_the_open_batch_are_not_matched():
    batch = [Entry(n, b"f/%d/cmd" % n, b"", 1) for n in range(1, 1000)]
    asked = []
    found = Recent().since(0, batch, lambda topic: asked.append(topic) or 1, [b"f/7/#"], 8)
    assert list(found) == [batch[6]]
    assert asked == [b"f/7/cmd"]
