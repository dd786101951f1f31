"""``divide`` against a plain model: after any edits, each queued message is owed exactly once."""

from random import Random

from broker_ext.bridges.edits import Backlogs, divide
from storage.api import Subscription
from storage.engine.owed import at_cursor, is_owed
from storage.topics.filters import matches

TOPICS = (b"a/1", b"a/2", b"b/1", b"b/2")
FILTERS = (b"#", b"a/#", b"a/+", b"+/1", b"+/2", b"a/1", b"b/2", b"b/#", b"typo")


def owed(positions, history, through):
    def matching(topic):
        return [one for one in positions.values() if matches(one.filter, topic)]

    messages = enumerate(history[:through], 1)
    return [offset for offset, topic in messages if is_owed(matching(topic), offset, is_own=False)]


def moved(backlogs, cursor, *added):
    own = at_cursor([*backlogs.own.values(), *added], cursor)
    return backlogs._replace(own={one.filter: one for one in own}, cursor=cursor)


def run(chance, edits, *, downgrades=False):
    """Return the offsets that were queued, and those that were sent.

    downgrades: between the edits, a release without parking adds patterns and sends the backlog.
    """
    backlogs, history, queued, sent = Backlogs({}, 0, {}, 0), [], set(), []
    series = [chance.sample(FILTERS, chance.choice([1, 1, 2])) for _ in range(edits)]
    for patterns in [*series, [b"#"]]:
        for _ in range(chance.choice([1, 2])):  # each connection divides again
            new = [name for name in patterns if name not in backlogs.own]
            backlogs = divide(backlogs, patterns, new, len(history))
            fresh = (Subscription(one, 1, len(history)) for one in new if one not in backlogs.own)
            backlogs = moved(backlogs, backlogs.cursor, *fresh)
            own = owed(backlogs.own, history, len(history))
            parked = owed(backlogs.parked, history, backlogs.through)
            assert not set(own) & set(parked)
            assert all(any(matches(name, history[one - 1]) for name in patterns) for one in own)
            assert not any(matches(name, history[one - 1]) for one in parked for name in patterns)
            assert queued <= {*sent, *own, *parked}
            for topic in chance.sample(TOPICS, 3):
                history.append(topic)
                if any(matches(name, topic) for name in patterns):
                    queued.add(len(history))
            cursor = chance.choice([0, chance.randint(0, len(history)), len(history)])
            cursor = max(cursor, backlogs.cursor)
            sent += owed(backlogs.own, history, cursor)
            backlogs = moved(backlogs, cursor)
        if downgrades and (added := chance.choice(FILTERS)) not in backlogs.own:
            backlogs = moved(backlogs, backlogs.cursor, Subscription(added, 1, len(history)))
            history += chance.sample(TOPICS, 2)
            cursor = chance.choice([backlogs.cursor, len(history)])
            queued.update(owed(backlogs.own, history, len(history)))
            sent += owed(backlogs.own, history, cursor)
            backlogs = moved(backlogs, cursor)
    return queued, sent + owed(backlogs.own, history, len(history))


def test_no_series_of_edits_loses_or_repeats_a_message(seed):
    chance = Random(seed)  # noqa: S311 - a seeded test
    for _ in range(150):
        queued, sent = run(chance, chance.randint(2, 6))
        assert queued <= set(sent)
        assert len(sent) == len(set(sent))


def test_a_release_without_parking_strands_no_message(seed):
    chance = Random(seed)  # noqa: S311 - a seeded test
    for _ in range(150):
        queued, sent = run(chance, chance.randint(2, 6), downgrades=True)
        assert queued <= set(sent)
