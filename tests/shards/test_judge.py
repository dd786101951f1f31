"""The judge of `python -m tests.shards` sees each kind of violation, and nothing else."""

import pytest

from tests.shards.judge import Consumer, violations


@pytest.mark.parametrize(
    ("received", "expected"),
    [
        ([1, 2, 3], []),
        ([1, 2, 3, 1], []),
        ([1, 4, 2, 3], []),
        ([1, 3], ["b lost 1: [2]"]),
        ([1, 2, 2, 3], ["b got 1 of QoS 2 again: [2]"]),
        ([1, 3, 2], ["message 2 is 2 for a, and 3 for b"]),
    ],
    ids=["same", "QoS 1 again", "not acknowledged", "lost", "QoS 2 again", "another order"],
)
def test_a_second_watcher(received, expected):
    watchers = [Consumer("a", {1, 2, 3}, [1, 2, 3]), Consumer("b", {1, 2, 3}, received)]
    assert violations(watchers, watchers, exactly_once={2}) == expected
