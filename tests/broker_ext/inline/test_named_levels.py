"""Filters such as ``sensors/{room}``."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_ext.inline.named_levels import NamedLevels
from storage.topics.filters import matches

LEVELS = ["a", "", "$a", ".", "\n"]


@pytest.mark.parametrize(
    ("topic", "params"),
    [
        ("rooms/hall/heat", {"room": "hall", "quantity": "heat"}),
        ("rooms//", {"room": "", "quantity": ""}),
        ("rooms/all/heat", {}),
        ("rooms/hall", {"other": "hall"}),
        ("doors/1", {}),
    ],
)
def test_the_first_filter_that_matches_gives_the_values(topic, params):
    levels = NamedLevels(["rooms/all/+", "rooms/{room}/{quantity}", "rooms/{other}/#"])
    assert (levels.filters, levels.params(topic)) == (
        ["rooms/all/+", "rooms/+/+", "rooms/+/#"],
        params,
    )


@given(
    st.lists(st.sampled_from([*LEVELS, "+"]), max_size=3),
    st.sampled_from([[], ["#"]]),
    st.lists(st.sampled_from(LEVELS), min_size=1, max_size=4).map("/".join),
)
def test_a_filter_matches_the_same_topics_as_in_the_broker(levels, end, topic):
    topic_filter = "/".join(levels + end)
    catch_all = "/".join(f"{{level{at}}}" for at in range(topic.count("/") + 1))
    special = "/".join(["$a", *catch_all.split("/")[1:], "#"])
    found = NamedLevels([topic_filter, catch_all, special]).params(topic)
    if topic != "$a":  # which no filter with a name matches
        assert (found == {}) == matches(topic_filter.encode(), topic.encode())


@pytest.mark.parametrize(
    "topic_filter", ["{room}/{room}", "a/no-{number}", "a/{}", "a/{x:int}", "a/{x", "a/{x}{y}"]
)
def test_a_name_that_cannot_work_is_refused(topic_filter):
    with pytest.raises(ValueError, match=r"twice|whole level"):
        NamedLevels([topic_filter])


def test_a_doubled_brace_is_a_literal_brace():
    levels = NamedLevels(["{{3F25-04E0}}/{{id}}/{id}"])
    assert levels.filters == ["{3F25-04E0}/{id}/+"]
    assert levels.params("{3F25-04E0}/{id}/7") == {"id": "7"}
