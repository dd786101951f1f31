"""Topic matching [MQTT-4.7], checked against a table of cases and a naive implementation."""

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

import hypothesis.strategies as st
import pytest
from hypothesis import given

from broker_ext.history.reader import Reader
from broker_ext.routing import topics as topics_module
from broker_ext.routing.topics import (
    FOUND_BYTES_MAX,
    FOUND_MAX,
    TopicTree,
    remembered,
)
from storage.api import Subscription
from storage.rows.names import NameCache
from storage.topics.filters import Filters, matches, pattern_of

NO_STORE: Final[Any] = None

MATCHES: list[tuple[bytes, bytes, bool]] = [
    # exact, and bytes are compared as bytes [MQTT-4.7.3-4]
    (b"a", b"a", True),
    (b"a/b", b"a/b", True),
    (b"a", b"A", False),
    (b"a", b"a/b", False),
    (b"a/b", b"a", False),
    (b"\xc3\xa9", b"e\xcc\x81", False),  # the same letter, composed and not
    (b"a b/c", b"a b/c", True),
    # empty levels are levels
    (b"/", b"/", True),
    (b"a/", b"a", False),
    (b"a", b"a/", False),
    (b"/a", b"a", False),
    (b"a//b", b"a//b", True),
    (b"a//b", b"a/b", False),
    # '+' is exactly one level, an empty one too
    (b"+", b"a", True),
    (b"+", b"/a", False),
    (b"+/+", b"/a", True),
    (b"/+", b"/a", True),
    (b"/+", b"/", True),
    (b"+/+", b"/", True),
    (b"+", b"a/b", False),
    (b"a/+", b"a/b", True),
    (b"a/+", b"a/", True),
    (b"a/+", b"a", False),
    (b"a/+/c", b"a/b/c", True),
    (b"a/+/c", b"a//c", True),
    (b"a/+/c", b"a/b/c/d", False),
    (b"+/b", b"a/b", True),
    # '#' is any number of levels, none too
    (b"#", b"a", True),
    (b"#", b"/", True),
    (b"#", b"a/b/c", True),
    (b"a/#", b"a", True),
    (b"a/#", b"a/", True),
    (b"a/#", b"a/b/c", True),
    (b"a/#", b"ab", False),
    (b"a/#", b"b/a", False),
    (b"/#", b"/a", True),
    (b"/#", b"a", False),
    (b"+/#", b"a", True),
    (b"+/#", b"a/b/c", True),
    (b"a/+/#", b"a/b", True),
    (b"a/+/#", b"a", False),
    # no filter that begins with a wildcard matches a topic that begins with '$' [MQTT-4.7.2-1]
    (b"#", b"$SYS/uptime", False),
    (b"+/uptime", b"$SYS/uptime", False),
    (b"+", b"$SYS", False),
    (b"+/#", b"$SYS", False),
    (b"$SYS/#", b"$SYS/uptime", True),
    (b"$SYS/#", b"$SYS", True),
    (b"$SYS/+", b"$SYS/uptime", True),
    (b"$SYS/uptime", b"$SYS/uptime", True),
    (b"a/+", b"a/$b", True),
    (b"a/#", b"a/$b", True),
    (b"#", b"a/$SYS", True),
]


def matching(tree: TopicTree[int], topic_filter: bytes, after: bytes = b"") -> list[bytes]:
    return [topic for topic, is_match in tree.search(topic_filter, after) if is_match]


@pytest.mark.parametrize(("topic_filter", "topic", "expected"), MATCHES)
def test_a_filter_matches_what_the_specification_says(
    topic_filter: bytes, topic: bytes, expected: bool
) -> None:
    assert matches(topic_filter, topic) is expected
    filters: Filters[int] = Filters()
    filters[topic_filter] = 1
    assert (filters.match(topic) == [1]) is expected
    topics: TopicTree[int] = TopicTree()
    topics.put(topic, 1)
    assert (matching(topics, topic_filter) == [topic]) is expected
    reader = Reader(NO_STORE, [Subscription(topic_filter, 2, 0)])
    assert reader.accepts(topic) == (2 if expected else 0)


LEVEL = st.sampled_from([b"", b"a", b"b", b"$a", b"ab", b"a-", b"a0"])  # "-" < "/" < "0"
TOPIC = st.lists(LEVEL, min_size=1, max_size=4).map(b"/".join).filter(bool)
FILTER = st.builds(
    lambda levels, more: b"/".join([*levels, *more]) or b"+",
    st.lists(st.one_of(LEVEL, st.just(b"+")), max_size=3),
    st.sampled_from([[], [b"#"], [b"a"]]),
)


def naive(topic_filter: bytes, topic: bytes) -> bool:
    """An independent, recursive implementation of [MQTT-4.7]."""
    if topic.startswith(b"$") and topic_filter[:1] in (b"+", b"#"):
        return False

    def same(wanted: list[bytes], levels: list[bytes]) -> bool:
        if wanted == [b"#"]:
            return True
        if not wanted or not levels:
            return not wanted and not levels
        return wanted[0] in (b"+", levels[0]) and same(wanted[1:], levels[1:])

    return same(topic_filter.split(b"/"), topic.split(b"/"))


@given(FILTER, TOPIC)
def test_matches_agrees_with_a_naive_model(topic_filter: bytes, topic: bytes) -> None:
    assert matches(topic_filter, topic) is naive(topic_filter, topic)


@given(st.lists(st.tuples(st.booleans(), FILTER), max_size=30), st.lists(TOPIC, max_size=5))
def test_filters_find_what_a_naive_model_finds(
    changes: list[tuple[bool, bytes]], topics: list[bytes]
) -> None:
    filters: Filters[bytes] = Filters()
    model: set[bytes] = set()
    for put, topic_filter in changes:
        if put:
            filters[topic_filter] = topic_filter
            model.add(topic_filter)
        else:
            assert filters.drop(topic_filter) is (topic_filter in model)
            model.discard(topic_filter)
        assert filters.get(topic_filter) == (topic_filter if put else None)
        assert len(filters) == len(model)
        for topic in topics:
            assert sorted(filters.match(topic)) == sorted(f for f in model if naive(f, topic))


@given(st.sets(FILTER, max_size=20))
def test_filters_keep_nothing_of_what_was_removed(names: set[bytes]) -> None:
    filters: Filters[int] = Filters()
    for topic_filter in names:
        filters[topic_filter] = 1
    filters.match(b"a")
    for topic_filter in names:
        filters.drop(topic_filter)
    assert not filters
    assert not filters.patterns
    assert not filters._looks


def test_a_match_needs_one_lookup_per_wildcard_pattern() -> None:
    filters: Filters[int] = Filters()
    for number in range(1000):
        filters[b"dev/%d/#" % number] = 1
        filters[b"dev/%d/+/x" % number] = 2
        filters[b"dev/%d/+" % number] = 3
    assert sorted(filters.match(b"dev/7/a/x")) == [1, 2]
    assert len(filters._looks[4, False]) == 2


def test_filters_with_the_same_wildcard_positions_share_a_pattern() -> None:
    assert pattern_of(b"a/+/c/#") == pattern_of(b"b/+//#") == b"/+//#"
    assert pattern_of(b"a") == pattern_of(b"") == b""


@given(st.lists(st.tuples(st.booleans(), TOPIC), max_size=30), st.lists(FILTER, max_size=5), TOPIC)
def test_a_topic_tree_finds_what_a_naive_model_finds(
    changes: list[tuple[bool, bytes]], filters: list[bytes], after: bytes
) -> None:
    tree: TopicTree[int] = TopicTree()
    model: dict[bytes, int] = {}
    for number, (put, topic) in enumerate(changes):
        if put:
            tree.put(topic, number)
            model[topic] = number
        else:
            tree.drop(topic)
            model.pop(topic, None)
    assert tree.values == model
    for topic_filter in filters:
        found = sorted(topic for topic in model if naive(topic_filter, topic))
        assert matching(tree, topic_filter) == found
        assert matching(tree, topic_filter, after) == [t for t in found if t > after]


@pytest.mark.parametrize("topic_filter", [b"dev/7/#", b"dev/7/+", b"+/7/state", b"dev/+/none"])
def test_a_match_looks_at_few_topics_that_do_not_match(
    monkeypatch: pytest.MonkeyPatch, topic_filter: bytes
) -> None:
    looked_at: list[bytes] = []
    look = topics_module._next_candidate

    def counted(levels: Sequence[bytes], topic: bytes) -> bytes | None:
        looked_at.append(topic)
        return look(levels, topic)

    monkeypatch.setattr(topics_module, "_next_candidate", counted)
    tree: TopicTree[int] = TopicTree()
    for device in range(100):
        for name in range(100):
            tree.put(b"dev/%d/%d" % (device, name), 0)
        tree.put(b"dev/%d/state" % device, 0)
    found = matching(tree, topic_filter)
    levels = 3 * 100 if b"/+/" in topic_filter else 3  # of 10,100 topics
    assert len(looked_at) <= len(found) + levels


def test_a_resumed_search_does_not_rescan_earlier_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    tree: TopicTree[int] = TopicTree()
    for number in range(10_000):
        tree.put(b"a/%04d" % number, 0)
    looked_at = 0
    look = topics_module._next_candidate

    def counted(levels: Sequence[bytes], topic: bytes) -> bytes | None:
        nonlocal looked_at
        looked_at += 1
        return look(levels, topic)

    monkeypatch.setattr(topics_module, "_next_candidate", counted)
    assert list(islice(tree.search(b"a/#", b"a/9000"), 20)) == [
        (b"a/%d" % n, True) for n in range(9001, 9021)
    ]
    assert looked_at == 20


@pytest.mark.parametrize(("topic_filter", "found"), [(b"+/9", 1), (b"+/none", 0), (b"#", 100)])
def test_a_search_paused_by_looks_max_resumes_and_finds_all_matches(
    topic_filter: bytes, found: int
) -> None:
    tree: TopicTree[int] = TopicTree()
    for number in range(100):
        tree.put(b"%d/%d" % (number, number), 0)
    after, matches_found, is_over = b"", 0, False
    while not is_over:
        is_over = True
        for topic, is_match in tree.search(topic_filter, after, looks_max=7):
            after = topic
            matches_found += is_match
            if not is_match:
                is_over = False
                break
    assert matches_found == found


def test_a_topic_tree_may_change_while_it_is_walked() -> None:
    tree: TopicTree[int] = TopicTree()
    for number in range(10):
        tree.put(b"a/%d" % number, number)
    walked: list[bytes] = []
    for topic, _ in tree.search(b"a/+"):
        walked.append(topic)
        tree.drop(topic)
        tree.put(b"a/x" + topic, 0)
    assert len(walked) == 10


@given(st.lists(st.tuples(FILTER, st.sampled_from([1, 2])), max_size=10), st.lists(TOPIC))
def test_a_reader_accepts_with_the_highest_qos_of_overlapping_filters(
    grants: list[tuple[bytes, int]], topics: list[bytes]
) -> None:
    wanted = {f: Subscription(f, q, 0) for f, q in grants}
    accepts = Reader(NO_STORE, wanted.values()).accepts
    for topic in (*topics, *topics):
        assert accepts(topic) == max(
            (w.qos for f, w in wanted.items() if naive(f, topic)), default=0
        )


@pytest.mark.parametrize("topic_bytes", [5, 1000])
def test_the_topic_cache_is_bounded_in_entries_and_bytes(topic_bytes: int) -> None:
    length = remembered(len)
    for number in range(FOUND_MAX * 2 + 10):
        assert length(b"%0*d" % (topic_bytes, number)) == topic_bytes
    cells = [cell.cell_contents for cell in length.__closure__ or ()]
    (cache,) = [held for held in cells if isinstance(held, NameCache)]
    assert 0 < len(cache) <= FOUND_MAX
    assert sum(map(len, cache)) <= FOUND_BYTES_MAX
