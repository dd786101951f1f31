"""Decides what a CONNECT means for the recovered wills of other client ids. No I/O and no clock.

After an outage, a program may return under a new client id. Its old will must not report it as
dead. But devices may also share a will topic, and the will of a dead device must be published.

A *newcomer* is a connection that starts a new session, under a client id that had no recovered will
on the topic. Only a newcomer can be an earlier connection's program. A newcomer with an equal will
cancels one recovered will, and becomes the *successor* of that connection.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from broker_ext.routing.retained import BOOT_BITS
from storage.api import WillHeader


@dataclass(slots=True)
class _Topic:
    """What is known about a topic for as long as it has recovered wills.

    wills: the recovered wills, by digest and incarnation.
    may_cancel: by client id. False if the id stands for its own recovered will or session. True if
        the id has cancelled a will, or if its own will was cancelled: it then stands for another
        will, even when it resumes its session.
    successors: the incarnations of the successors that are online.
    vacant: by digest, how many successors have left. A newcomer takes such a place first, or a job
        with a new id for each run would cancel the wills of all dead devices.
    digests, boots: the recovered wills' digests by the boot that stored them, and that boot by
        client id.
    is_shared: a client has returned that was connected beside one with another will. Differing
        wills alone prove nothing, because one program's connections can leave them.
    """

    wills: dict[int, dict[bytes, WillHeader]] = field(default_factory=dict)
    may_cancel: dict[bytes, bool] = field(default_factory=dict)
    successors: set[bytes] = field(default_factory=set)
    vacant: Counter[int] = field(default_factory=Counter)
    digests: dict[int, set[int]] = field(default_factory=dict)
    boots: dict[bytes, int] = field(default_factory=dict)
    is_shared: bool = False

    def returned(self, client_id: bytes) -> None:
        if client_id in self.boots and len(self.digests[self.boots[client_id]]) > 1:
            self.is_shared = True


class Successors:
    """Matches the wills of new connections with recovered wills."""

    def __init__(self, is_pending: Callable[[WillHeader], bool]) -> None:
        self._is_pending = is_pending
        self._topics: dict[int, _Topic] = {}  # by the hash of the topic
        self._unmatched: dict[int, dict[bytes, WillHeader]] = {}
        """The wills of online newcomers that are no successors, by digest and incarnation."""

    def recovered(self, will: WillHeader) -> None:
        """Note a recovered will. Equal wills are cancelled in the order of these calls."""
        topic = self._topics.setdefault(will.topic_hash, _Topic())
        topic.wills.setdefault(will.digest, {})[will.incarnation] = will
        topic.may_cancel[will.client_id] = False
        boot = topic.boots[will.client_id] = will.number >> BOOT_BITS
        topic.digests.setdefault(boot, set()).add(will.digest)

    def deleted(self, will: WillHeader) -> None:
        """Forget a will, and its topic if that has no further recovered will."""
        topic = self._topics.get(will.topic_hash)
        if topic is not None and _remove(topic.wills, will) and not topic.wills:
            del self._topics[will.topic_hash]

    def connected(self, new: WillHeader, *, is_resumed: bool) -> WillHeader | None:
        """Note an accepted connection. Return the recovered will that its will cancels, if any."""
        topic = self._topics.get(new.topic_hash)
        if topic is not None:
            topic.returned(new.client_id)
            if is_resumed:
                topic.may_cancel.setdefault(new.client_id, False)
            if not topic.may_cancel.get(new.client_id, True):
                return None
            if topic.vacant[new.digest]:
                topic.vacant[new.digest] -= 1
                topic.successors.add(new.incarnation)
                return None
            for old in filter(self._is_pending, topic.wills.get(new.digest, {}).values()):
                topic.may_cancel[new.client_id] = topic.may_cancel[old.client_id] = True
                topic.successors.add(new.incarnation)
                topic.returned(old.client_id)
                return old
        if not is_resumed:
            self._unmatched.setdefault(new.digest, {})[new.incarnation] = new
        return None

    def disconnected(self, will: WillHeader, *, is_recovered: bool) -> None:
        """Note the end of a connection. A recovered will needs a successor of its own."""
        _remove(self._unmatched, will)
        topic = self._topics.get(will.topic_hash)
        if topic is not None and will.incarnation in topic.successors:
            topic.successors.remove(will.incarnation)
            if not is_recovered:
                topic.vacant[will.digest] += 1

    def to_publish_first(self, new: WillHeader) -> WillHeader | None:
        """Return the recovered will that must be published before a new session begins, if any.

        If the wills differ, as with a timestamp, the newcomer may be the same program or another
        device. Publishing the topic's only will now is right for both. A retained will need not
        hurry, because a newer retained message supersedes it.
        """
        topic = self._topics.get(new.topic_hash)
        if topic is None or len(topic.may_cancel) > 1:
            return None
        if new.client_id in topic.may_cancel or new.digest in topic.wills:
            return None
        old, *others = (will for equal in topic.wills.values() for will in equal.values())
        return None if others or old.retain or old.user != new.user else old

    def take_early_successor(self, old: WillHeader) -> bool:
        """Return whether a newcomer connected with an equal will before this will was recovered.

        A client can notice the loss of a node earlier than the broker does.
        """
        topic = self._topics[old.topic_hash]
        for new in reversed(self._unmatched.get(old.digest, {}).values()):
            if new.number > old.number and new.client_id not in topic.may_cancel:
                return _remove(self._unmatched, new)
        return False

    def is_shared(self, will: WillHeader) -> bool:
        """Return whether devices with different wills share a recovered will's topic."""
        return self._topics[will.topic_hash].is_shared


def _remove(by_digest: dict[int, dict[bytes, WillHeader]], will: WillHeader) -> bool:
    """Remove a will from an index. Return whether the index had the will."""
    equal = by_digest.get(will.digest)
    if equal is None or equal.pop(will.incarnation, None) is None:
        return False
    if not equal:
        del by_digest[will.digest]
    return True
