"""Publishes each event as JSON on ``$events/KIND/NAME``, in the batch of the event's cause.

An event can occur while a message is being routed, and the router is not reentrant. So events are
queued until the next iteration of the event loop, or until the batch closes if that comes first.

Events must not use up space that sessions need. Publishing is therefore suspended when too many
events were written to a nearly full disk, or are waiting for a stalled store. Such a period is a
*gap*. One ``gap`` event announces its start, and another its end.
"""

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable
from functools import partial
from hashlib import sha256
from typing import Final
from urllib.parse import quote

import msgspec

from broker_ext.metrics.events import text_of
from broker_ext.routing.router import Router
from storage.api import Entry
from storage.api.reports import BRIDGE

log = logging.getLogger("amqtt_durable.receipts")

PREFIX: Final = b"$events/"
QOS: Final = 2
"""Events have the highest QoS, so each subscriber gets the QoS with which it subscribed."""
LEVEL_BYTES_MAX: Final = 3072
"""The longest topic level. A client id within the default limit fits, even if fully escaped."""
NEARLY_FULL_BYTES_MAX: Final = 256 << 10
"""How many bytes of events are published on a nearly full disk before a gap begins."""
GAP_LOOK_S: Final = 0.5
"""The interval between checks whether a gap can end."""
DISK_FULL: Final = "disk-full"
STORE_STALLED: Final = "store-stalled"

_PLAIN: Final = re.compile(rb"[^%/+#\x00-\x1f\x7f-\xff]+").fullmatch
_encode: Final = msgspec.json.Encoder().encode


def level_of(name: bytes) -> bytes:
    """Return a client id as one level of a topic.

    Separators, wildcards and unprintable characters are percent-encoded. A level that is too long
    is truncated, and ends with "%%" and a hash of the name.
    """
    level = name
    if not _PLAIN(name):
        level = "".join(
            one
            if one.isprintable() and one not in "%/+#"
            else quote(one, "", None, "surrogateescape")
            for one in name.decode(errors="surrogateescape")
        ).encode()
    if len(level) > LEVEL_BYTES_MAX:
        begin = level[: LEVEL_BYTES_MAX // 2].decode(errors="ignore")
        level = f"{begin}%%{sha256(name).hexdigest()}".encode()
    return level


def subscriber_name(client_id: bytes) -> bytes:
    """Return a subscriber's name in receipts: the client id, but with "$" for a bridge's NUL."""
    return b"$" + client_id[1:] if client_id.startswith(BRIDGE) else client_id


class EventPublisher:
    """Encodes events, and passes them to the router.

    events, bytes: the number and size of the events published since the start.
    gap_reason: why publishing is suspended, or "" if it is not.
    """

    def __init__(self, router: Router) -> None:
        self.router = router
        self.committer = router.committer
        self.events = self.bytes = 0
        self.gap_reason = ""
        self._waiting: deque[tuple[bytes, bytes, bytes]] = deque()
        self._is_publishing = False
        self._committed_bytes = self._bytes_while_full = 0
        self._gap_timer: asyncio.TimerHandle | None = None
        self.on_collect: Callable[[], None] = lambda: None
        """Called when the open batch has all its events, and is being closed."""
        self.on_gap: Callable[[], None] = lambda: None
        """Called when a gap begins, and again before the end of the gap is announced."""

    @property
    def uncommitted_bytes(self) -> int:
        return self.bytes - self._committed_bytes

    def add(
        self,
        kind: str,
        name: bytes,
        fields: dict[str, object],
        properties: bytes = b"",
        *,
        at_ms: int = 0,
    ) -> bool:
        """Publish an event with the open batch. Returns whether it is published.

        name: the last level of the topic, before it is escaped.
        fields: the fields of the JSON object, other than ``event`` and ``at_ms``.
        properties: the encoded MQTT 5 properties of the event.
        at_ms: the broker time of the event. The default is now.
        """
        if self.gap_reason and not self._end_gap():
            return False
        topic = b"%s%s/%s" % (PREFIX, kind.encode(), level_of(name))
        audience = self.router.audience(topic)
        if audience is None or (audience.is_empty and self.router.shared_log is None):
            return False
        if reason := self._trouble():
            log.error("no events or receipts are published for now: %s", reason)
            self._add_gap_for_all(reason, has_ended=False)
            self.begin_gap(reason)
            return False
        self._queue(topic, kind, fields, properties, at_ms)
        return True

    def _queue(
        self, topic: bytes, kind: str, fields: dict[str, object], properties: bytes, at_ms: int
    ) -> None:
        committer = self.committer
        at_ms = committer.timeline.date_of(at_ms or committer.clock.now_ms())
        payload = _encode({"event": kind, "at_ms": at_ms, **fields})
        size = len(topic) + len(payload) + len(properties)
        self.events += 1
        self.bytes += size
        self._bytes_while_full = self._bytes_while_full + size if committer.is_nearly_full else 0
        if not self._waiting:
            # Schedule the flush first, so that the subscribers' claims usually join this batch.
            asyncio.get_running_loop().call_soon(self.flush)
            committer.join(self)
        self._waiting.append((topic, payload, properties))

    def collect(self) -> None:
        """Complete the open batch, which is being closed (the committer calls this)."""
        self.flush()
        self.on_collect()
        self.committer.after(partial(setattr, self, "_committed_bytes", self.bytes))

    def flush(self) -> None:
        """Publish the queued events. Must not be called in the middle of a delivery."""
        if self._is_publishing:
            return
        waiting, publish = self._waiting, self.router.publish
        if waiting and self.router.shared_log is not None:
            events = [Entry(0, topic, data, QOS, properties=more) for topic, data, more in waiting]
            waiting.clear()
            self.router.shared_log.publish_after_commit(events)
        self._is_publishing = True
        try:
            while waiting:
                topic, payload, properties = waiting.popleft()
                publish(topic, payload, QOS, properties=properties)
        finally:
            self._is_publishing = False

    # ------------------------------------------------------------------------------------ gaps

    def gap(self, name: bytes, reason: str, messages: int = 0, **more: object) -> None:
        """Publish a ``gap`` event: a subscriber has lost messages, and receipts may be missing.

        name: the subscriber, or b"" if any subscriber may be affected.
        messages: the number of lost messages, or 0 if unknown.
        more: further fields of the event.
        """
        name = subscriber_name(name)
        fields = {"client_id": text_of(name) or None, "reason": reason, **more}
        self.add("gap", name, {**fields, "messages": messages or None, "ended": True})

    def _trouble(self) -> str:
        """Return the reason to suspend publishing, or "" if there is none."""
        committer = self.committer
        if committer.is_nearly_full and self._bytes_while_full > NEARLY_FULL_BYTES_MAX:
            return DISK_FULL
        is_stalled = self.uncommitted_bytes > 2 * committer.bytes_max
        return STORE_STALLED if is_stalled else ""

    def _add_gap_for_all(self, reason: str, *, has_ended: bool) -> None:
        fields: dict[str, object] = {"client_id": None, "reason": reason, "messages": None}
        self._queue(PREFIX + b"gap/", "gap", fields | {"ended": has_ended}, b"", 0)

    def begin_gap(self, reason: str) -> None:
        """Suspend publishing until the store recovers. The gap must have been announced already."""
        self.gap_reason = reason
        self.on_gap()
        self._look_later()

    def _look_later(self) -> None:
        self.close()
        self._gap_timer = asyncio.get_running_loop().call_later(GAP_LOOK_S, self._look)

    def _look(self) -> None:
        if self.gap_reason and not self._end_gap():
            self._look_later()

    def _end_gap(self) -> bool:
        """End the gap if its cause is gone. Returns whether events are published again."""
        reason = self.gap_reason
        is_full = reason == DISK_FULL and self.committer.is_nearly_full
        if is_full or self.uncommitted_bytes:
            return False
        self.gap_reason = ""
        self.on_gap()
        if not self.gap_reason:  # the postponed events may have started another gap
            log.warning("events and receipts are published again")
            self._add_gap_for_all(reason, has_ended=True)
        return not self.gap_reason

    def close(self) -> None:
        """Stop the timer."""
        if self._gap_timer is not None:
            self._gap_timer.cancel()
