"""Publishes events: JSON on ``$events/KIND/NAME``, in the batch that is open when they happen.

An event may happen in the middle of a delivery, where the router must not be entered again. So it
waits for the end of the loop's turn, or for the batch to close if that comes first.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable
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
"""So each subscriber chooses its QoS."""
LEVEL_BYTES_MAX: Final = 3072
"""The longest client id of the default limit fits, even if each of its bytes is escaped."""
NEARLY_FULL_BYTES_MAX: Final = 256 << 10
"""Events that are still published on a nearly full disk. Then one ``gap`` stands for all further
ones, which would take the space that sessions need to fetch their backlogs."""

_GAP_FOR_ALL: Final = {"client_id": None, "reason": "disk-full", "messages": None}
_PLAIN: Final = re.compile(rb"[^%/+#\x00-\x1f\x7f-\xff]+").fullmatch
_encode: Final = msgspec.json.Encoder().encode


def level_of(name: bytes) -> bytes:
    """Return a client id as one level of a topic.

    Percent-encoding hides what would end the level, or make a client refuse the topic. A level that
    is too long is cut, and ends with "%%" and a hash of the name.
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
    """Return the name of a subscriber in receipts. Only that of a bridge is not its client id."""
    return b"$" + client_id[1:] if client_id.startswith(BRIDGE) else client_id


class EventPublisher:
    """The one way from an event to the router."""

    def __init__(self, router: Router) -> None:
        self.router = router
        self.committer = router.committer
        self._waiting: deque[tuple[bytes, bytes, bytes]] = deque()
        self._is_publishing = False
        self._bytes_while_full = 0
        self.on_collect: Callable[[], None] = lambda: None
        """Called when the open batch has all its events, and is being closed."""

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
        fields: those of the JSON object, beside ``event`` and ``at_ms``.
        properties: the encoded MQTT 5 properties of the event.
        at_ms: the broker time of the event, 0 = now.
        """
        topic = b"%s%s/%s" % (PREFIX, kind.encode(), level_of(name))
        audience = self.router.audience(topic)
        if audience is None or (audience.is_empty and self.router.shared_log is None):
            return False
        committer = self.committer
        at_ms = committer.timeline.date_of(at_ms or committer.clock.now_ms())
        payload = _encode({"event": kind, "at_ms": at_ms, **fields})
        if not committer.is_nearly_full:
            self._bytes_while_full = 0
        elif self._bytes_while_full > NEARLY_FULL_BYTES_MAX:
            return False
        else:
            self._bytes_while_full += len(topic) + len(payload) + len(properties)
            if self._bytes_while_full > NEARLY_FULL_BYTES_MAX:
                log.error("the disk is nearly full: no events or receipts until it has space")
                topic, properties = PREFIX + b"gap/", b""
                payload = _encode({"event": "gap", "at_ms": at_ms, **_GAP_FOR_ALL})
        if not self._waiting:
            # first, so that the subscribers' claims are in the same batch as a rule
            asyncio.get_running_loop().call_soon(self.flush)
            self.committer.join(self, lazy=False)
        self._waiting.append((topic, payload, properties))
        return True

    def collect(self) -> None:
        """Complete the open batch, which is being closed (the committer calls this)."""
        self.flush()
        self.on_collect()

    def flush(self) -> None:
        """Publish the waiting events. The caller is not in the middle of a delivery."""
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

    def gap(self, name: bytes, reason: str, messages: int = 0) -> None:
        """Say that a subscriber has lost messages, whose receipts may be missing.

        messages: how many, 0 = that is not known.
        """
        name = subscriber_name(name)
        self.add(
            "gap",
            name,
            {"client_id": text_of(name), "reason": reason, "messages": messages or None},
        )
