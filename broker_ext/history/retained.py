"""Sends the retained messages of new subscriptions, in order with the session's other messages.

A retained message must not arrive after a newer message of the same topic. So the retained messages
are inserted at the offset at which the client subscribed: after all earlier entries of the history,
and before all later entries. A message that is published while the SUBSCRIBE is being saved arrives
once, from the history. The store records which retained messages were claimed, so a reconnect
neither repeats nor skips any.

A transient session does not read the history. A ``RetainedPlaceholder`` in its send queue blocks
later messages until the retained messages are queued.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import takewhile
from operator import attrgetter
from typing import Protocol
from weakref import ref

from broker_ext.delivery.window import AHEAD_BYTES_MAX, PACKET_IDS, RetainedPlaceholder, Window
from broker_ext.routing.options import options_of
from broker_ext.routing.retained import SEARCH_PAUSE_S, RetainedQueue, RetainedStore
from broker_ext.routing.topics import LOOKS_MAX
from storage.api import RETAINED, Entry, RetainedDue, Subscription
from storage.topics.filters import matches


class RetainedRecipient(Protocol):
    """The session that gets the retained messages.

    client_id: the session's client id, which No Local compares with a message's origin.
    window: the session's in-flight window.
    """

    client_id: bytes
    window: Window

    @property
    def takes_retained(self) -> bool: ...
    def join(self, *, lazy: bool) -> None: ...
    def send_more(self) -> None: ...


class RetainedBacklog:
    """The retained messages that one session has yet to receive, in one queue per subscription.

    changed: the queues that have changed since the last ``collect``, by filter.
    gates: a transient session's placeholders, by filter. A placeholder stays in the send queue
        until the messages for its filter and for all earlier filters are claimed.
    includes_own: No Local does not apply to these messages. A bridge can ask for that.
    covering: filters whose topics are not sent again for another filter. Only a handler has any.
    """

    __slots__ = (
        "__weakref__",
        "_is_searching",
        "_is_woken",
        "_looks",
        "_queues",
        "_ref",
        "_store",
        "_window",
        "changed",
        "covering",
        "gates",
        "includes_own",
    )

    def __init__(self, session: RetainedRecipient, store: RetainedStore) -> None:
        self._ref = ref(session)  # weak, so that a session is freed as soon as it ends
        self._store = store
        self._window = session.window
        self._queues: OrderedDict[bytes, RetainedQueue] = OrderedDict()
        self.changed: dict[bytes, RetainedQueue] = {}
        self.gates: dict[bytes, RetainedPlaceholder] | None = None
        self.includes_own = False
        self.covering: Collection[bytes] = ()
        self._is_searching = self._is_woken = False
        self._looks = 0
        """How many topics the searches for all filters have examined since the last pause."""

    def restore(self, subscriptions: Iterable[Subscription], last: int) -> None:
        """Resume sending the retained messages of stored subscriptions.

        last: the newest offset of the history. After a restore it may precede the subscriptions.
        """
        queues: list[RetainedQueue] = []
        for sub in subscriptions:
            if sub.retained is not None and not sub.denied_ms:
                behind, through, after = sub.retained
                due = RetainedDue(min(behind, last), min(through, self._store.newest), after)
                queues.append(RetainedQueue(sub, due))
        if queues:
            queues += self._queues.values()
            queues.sort(key=attrgetter("behind", "through"))
            self._queues = OrderedDict((queue.filter, queue) for queue in queues)

    def __bool__(self) -> bool:
        return bool(self._queues)

    @property
    def behind(self) -> int:
        """The offset after which the next messages are sent. The backlog must not be empty."""
        return next(iter(self._queues.values())).behind

    def due(self, topic_filter: bytes) -> RetainedDue | None:
        """Return the progress to store for a subscription, or None if no messages are left."""
        queue = self._queues.get(topic_filter)
        return None if queue is None else queue.due

    def add(self, sub: Subscription, due: RetainedDue, *, is_new: bool, reads_qos0: bool) -> None:
        """Add the retained messages for a subscription that is in force now.

        A message that was retained after the SUBSCRIBE reaches the session live or from the
        history. If neither way applies, this method adds the message.

        due: the retained messages at the time of the SUBSCRIBE.
        is_new: no older subscription has received the messages that were retained since.
        reads_qos0: the session reads QoS 0 messages from the history, too.
        """
        queue = RetainedQueue(sub, due)
        if is_new and not sub.qos:
            queue.through = self._store.newest
        if is_new and not (sub.qos and reads_qos0):
            queue.through_qos0 = self._store.newest
        self.forget([sub.filter])
        self._queues[sub.filter] = queue

    def change(self, sub: Subscription) -> None:
        """Apply a replaced subscription's new QoS and options to the remaining messages."""
        queue = self._queues.get(sub.filter)
        if queue is not None:
            queue.qos, queue.options = sub.granted_qos, options_of(sub)

    def forget(self, filters: Sequence[bytes]) -> None:
        """Send nothing more for these filters [MQTT-3.10.4-2]."""
        for topic_filter in filters:
            self._pass_placeholder_on(topic_filter)
            self._queues.pop(topic_filter, None)
            self.changed.pop(topic_filter, None)

    # ----------------------------------------------------------------------- placeholders

    def keep_place(self) -> None:
        """Queue a placeholder that blocks later messages. The backlog must not be empty."""
        last = next(reversed(self._queues))
        self.gates = self.gates or {}
        if last not in self.gates:
            placeholder = self.gates[last] = RetainedPlaceholder(partial(_wake, ref(self)))
            self._window.ready.append(placeholder)

    def _pass_placeholder_on(self, topic_filter: bytes) -> None:
        """Move a removed queue's placeholder to the preceding queue, or drop it if not needed."""
        if not self.gates or (placeholder := self.gates.pop(topic_filter, None)) is None:
            return
        earlier = list(takewhile(lambda name: name != topic_filter, self._queues))
        if earlier and earlier[-1] not in self.gates:
            self.gates[earlier[-1]] = placeholder
            return
        self._window.ready.remove(placeholder)
        if (session := self._ref()) is not None:
            asyncio.get_running_loop().call_soon(session.send_more)

    def wake(self) -> None:
        """Schedule claiming, because the sender has stopped at a placeholder."""
        if not self._is_woken:
            self._is_woken = True
            asyncio.get_running_loop().call_soon(self._claim_at_placeholder)

    def _claim_at_placeholder(self) -> None:
        """Claim a window of retained messages, and queue them ahead of the first placeholder.

        Messages that wait behind the placeholder do not count against the send quota here.
        """
        self._is_woken = False
        session, window, ready = self._ref(), self._window, self._window.ready
        if session is None or not session.takes_retained or self._is_searching:
            return
        if not (ready and isinstance(ready[0], RetainedPlaceholder)):
            return
        # Claim at least one message, or a busy group could keep the window full for ever.
        used_max = min(len(window.inflights) + max(window.size - window.sent, 1), PACKET_IDS)
        bytes_max = window.unsent_bytes + AHEAD_BYTES_MAX
        queue, waiting = next(iter(self._queues.values())), len(ready)
        is_done = self._claim_first(
            session, lambda: len(window.inflights) < used_max and window.unsent_bytes < bytes_max
        )
        ready.rotate(len(ready) - waiting)
        if (
            is_done
            and self.gates
            and (placeholder := self.gates.pop(queue.filter, None)) is not None
        ):
            ready.remove(placeholder)
        if self.changed:
            session.join(lazy=False)

    # --------------------------------------------------------------------------- claiming

    def claim(self) -> bool:
        """Claim the retained messages of the first subscription.

        Returns False if some messages must wait for send quota, for a paused search, or until the
        earlier entries are sent. Unsent entries return to the history on a disconnect, and would
        then arrive after the retained messages.
        """
        session, window = self._ref(), self._window
        if session is None or self._is_searching or self.gates:
            return False
        if window.has_unsent:
            return False
        is_done = self._claim_first(session, lambda: window.has_quota)
        if self.changed:
            session.join(lazy=False)
        return is_done

    def _claim_first(self, session: RetainedRecipient, has_quota: Callable[[], bool]) -> bool:
        queue = next(iter(self._queues.values()))
        looks = self._store.looks
        is_done = self._claim_all(queue, session.client_id, has_quota)
        self._looks += self._store.looks - looks
        if is_done:
            del self._queues[queue.filter]
            self.changed[queue.filter] = queue
            if not self._queues:
                self._looks = 0
        return is_done

    def _claim_all(
        self, queue: RetainedQueue, client_id: bytes, has_quota: Callable[[], bool]
    ) -> bool:
        for message in self._store.match(queue, max(LOOKS_MAX - self._looks, 1)):
            if message is None:
                self._is_searching = True
                asyncio.get_running_loop().call_later(SEARCH_PAUSE_S, self._resume_search)
                return False
            if not has_quota():
                return False
            is_own = queue.options.no_local and message.origin == client_id
            is_covered = self.covering and self._is_covered(message.topic)
            if not is_covered and (self.includes_own or not is_own):
                self._claim(queue, message)
            queue.after = message.topic
            self.changed[queue.filter] = queue
        return True

    def _is_covered(self, topic: bytes) -> bool:
        """Return whether a filter whose retained messages are all claimed matches a topic."""
        return any(name not in self._queues and matches(name, topic) for name in self.covering)

    def _resume_search(self) -> None:
        self._is_searching, self._looks = False, 0
        session = self._ref()
        if session is not None:
            session.send_more()

    def _claim(self, queue: RetainedQueue, message: Entry) -> None:
        number, topic, payload, published, flags, origin, expires_ms, properties = message
        properties = queue.options.identifiers + properties
        copy = Entry(
            number, topic, payload, published, flags | RETAINED, origin, expires_ms, properties
        )
        if qos := min(queue.qos, published):
            self._window.add_copy(copy, qos)
        else:
            self._window.add_retained_qos0(copy)

    def collect(self) -> Sequence[tuple[bytes, RetainedDue | None]]:
        """Return the changes to write: each filter with the messages that are left for it."""
        changed, self.changed = self.changed, {}
        return [(name, self.due(name)) for name in changed]


def _wake(weak: ref[RetainedBacklog]) -> None:
    if (backlog := weak()) is not None:
        backlog.wake()
