"""Whether a consumer with its cursor at 10 is owed a message that all its subscriptions match."""

import pytest

from storage.api import NO_LOCAL, Subscription
from storage.engine.owed import at_cursor, is_owed

PLAIN = Subscription(b"a", 1, 2)
DENIED = Subscription(b"#", 1, 5, denied_ms=1, subscribed_at=2)
LOCAL = PLAIN._replace(options=NO_LOCAL)


@pytest.mark.parametrize(
    ("subscriptions", "of_others", "own"),
    [
        ([PLAIN], [11, 12], [11, 12]),
        ([PLAIN._replace(from_offset=11)], [12], [12]),
        ([PLAIN._replace(qos=0)], [], []),
        ([PLAIN._replace(filter=b"$share/g/a")], [], []),
        ([LOCAL], [11, 12], []),
        ([PLAIN._replace(own_after=11)], [11, 12], [12]),
        ([DENIED], range(6, 13), range(6, 13)),
        ([DENIED, PLAIN], [11, 12], [11, 12]),
        ([DENIED, PLAIN._replace(from_offset=7)], [6, 7, 11, 12], [6, 7, 11, 12]),
        ([DENIED, LOCAL], [11, 12], range(6, 13)),
    ],
)
def test_owed_offsets_follow_the_subscription_options(subscriptions, of_others, own):
    matching = at_cursor(subscriptions, 10)
    for is_own, expected in ((False, of_others), (True, own)):
        assert [at for at in range(1, 13) if is_owed(matching, at, is_own=is_own)] == list(expected)
