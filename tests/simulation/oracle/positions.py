"""Works out where messages are in the history, from the positions that followers were given.

A message that any follower has received has a known offset. Another message can only be placed
before or after a position, by the order in which the messages were published.
"""

from collections import defaultdict
from math import inf


def precedes(message, other):
    """Whether the broker has certainly stored a message before the first copy of another."""
    is_in_order = message.last_link is message.link is other.link and message.sent < other.sent
    return message.accepted < other.sent or (is_in_order and message.accepted < inf)


class Positions:
    """What the feeds have shown of one generation.

    messages: offset -> the message that was first delivered with that offset.
    offsets: message -> its known offsets. A message that its publisher resent can have several.
    since: a time at which the store had this generation.
    """

    def __init__(self, feeds, generation):
        feeds = [one for one in feeds if one.start and one.start.generation == generation]
        self.since = min((feed.link.opened for feed in feeds), default=0.0)
        self.messages, self.offsets = {}, defaultdict(set)
        self._given = [(feed.answered, feed.start.offset) for feed in feeds]
        for at, (_, offset), message, _ in (one for feed in feeds for one in feed.deliveries):
            self._given.append((at, offset))
            if message is not None:
                self.messages.setdefault(offset, message)
                self.offsets[message].add(offset)

    def is_after(self, message, offset):
        """Whether all copies of a message certainly have a higher offset."""
        return any(given >= offset and at < message.sent for at, given in self._given) or any(
            known >= offset and other.copies == 1 and precedes(other, message)
            for known, other in self.messages.items()
        )

    def is_within(self, message, offset):
        """Whether some copy of a message certainly has this offset or a lower offset."""
        return any(
            known <= offset and (other is message or precedes(message, other))
            for known, other in self.messages.items()
        )
