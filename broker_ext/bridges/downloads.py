"""Skips inbound messages that are too large for this broker, or for an unreliable link.

MQTT cannot resume a partly received PUBLISH, and the remote broker starts each connection by
resending the same message. One large message could therefore block a bridge for ever. The bridge
*refuses* such a message: it stores a dead letter, and acknowledges the message as soon as the topic
and packet id have arrived. This module only makes the decisions, and does no I/O.
"""

from collections import deque
from collections.abc import Hashable
from enum import Enum, auto
from typing import Final, NamedTuple

from broker_ext.wire import PUBACK_HEAD, PUBREC_HEAD, two_bytes

BREAKS_MAX: Final = 8
TIMEOUT_S: Final = 60.0
"""A message is given up after BREAKS_MAX broken connections that span at least TIMEOUT_S.

Both limits must be reached, because the dead letter has no payload.
"""
CARRIED_BYTES_MIN: Final = 1024
REFUSED_MAX: Final = 16
"""How many refused messages are remembered, in case their acknowledgements are lost."""


class Download(NamedTuple):
    """The header of an inbound PUBLISH. ``size`` is the size of the whole packet."""

    qos: int
    retain: bool
    topic: bytes
    packet_id: int
    size: int


class DownloadAction(Enum):
    """Whether to read an incomplete PUBLISH, or else when to acknowledge it unread."""

    TAKE = auto()
    REFUSE_NOW = auto()
    REFUSE_AT_END = auto()


class Downloads:
    """The downloads of one bridge, over all its connections.

    attempts_max: the option ``max_delivery_attempts``.
    """

    def __init__(self, attempts_max: int = 0) -> None:
        self._attempts_max = attempts_max
        self._broken: Download | None = None
        """The message that was being received when the latest connections broke."""
        self._breaks = 0
        self._since_s = 0.0
        self._refused: deque[Download] = deque(maxlen=REFUSED_MAX)
        self._is_given_up = False
        self._repeated: Download | None = None
        """A refused message that is being resent, and is unacknowledged on this connection."""
        self._route: Hashable = None
        self._repeated_on: Hashable = None
        self._has_answered_ahead = False

    def note_route(self, route: Hashable) -> None:
        """Note the address and protocol of the next connection attempt.

        An early acknowledgement takes only the route on which its message came. At another address,
        the packet id may belong to another message, and another protocol may be ignored.
        """
        self._route = route

    def handling(self, download: Download, *, is_too_large: bool) -> DownloadAction:
        """Decide what to do with a PUBLISH whose header has arrived.

        If a refused message is resent, the link may be breaking before the remote broker reads any
        acknowledgement. So the bridge does not acknowledge during this transfer. If this transfer
        also breaks off, the remote broker is certainly still waiting, and ``answer_ahead`` can
        safely acknowledge on the next connection.
        """
        if self._is_given_up and download == self._broken:
            self._is_given_up = False  # a later message may have the same header
        elif not is_too_large:
            return DownloadAction.TAKE
        if not download.qos or download not in self._refused:
            return DownloadAction.REFUSE_NOW
        self._repeated, self._repeated_on = download, self._route
        return DownloadAction.REFUSE_AT_END

    def refuse(self, download: Download) -> bool:
        """Remember a refused message.

        Return whether a message with this header was refused before.
        """
        is_known = download in self._refused
        if not is_known:
            self._refused.append(download)
        return is_known

    def completed(self, packet_id: int) -> None:
        """Note that the link has carried a whole message."""
        if self._broken is not None and self._broken.packet_id == packet_id:
            self._broken = None

    def connection_ended(self, download: Download | None, carried: int, now_s: float) -> None:
        """Count a broken transfer, and give up on a message that keeps breaking off.

        Call this for each connection that the remote broker has accepted. A connection counts only
        if it carried CARRIED_BYTES_MIN of the message, which shows that a small message would have
        got through.

        download: the partly received, unacknowledged message, if any.
        carried: how many bytes of that message arrived.
        """
        if self._has_answered_ahead:
            download = None  # the remote broker may have read the early acknowledgement by now
        if download != self._repeated:
            self._repeated = None
        if download is None or not download.qos or carried < CARRIED_BYTES_MIN:
            return
        if not self._is_broken(download):
            self._breaks, self._since_s = 0, now_s
        self._broken = download
        self._breaks += 1
        has_waited = self._breaks >= BREAKS_MAX and now_s - self._since_s >= TIMEOUT_S
        self._is_given_up = has_waited or 0 < self._attempts_max <= self._breaks

    def _is_broken(self, download: Download) -> bool:
        """Return whether this message broke off before.

        A retained message gets a new packet id with each SUBSCRIBE, so its id is ignored.
        """
        broken = self._broken
        if broken is not None and download.retain:
            download = download._replace(packet_id=broken.packet_id)
        return download == broken

    def owe_nothing(self) -> None:
        """Cancel the acknowledgement that would directly follow the next CONNECT."""
        self._repeated = None

    def answer_ahead(self) -> bytes:
        """Return the acknowledgement of a refused message to send right after CONNECT, or b""."""
        download = self._repeated if self._repeated_on == self._route else None
        self._has_answered_ahead = download is not None
        if download is None:
            return b""
        self._repeated = None
        return (PUBACK_HEAD if download.qos == 1 else PUBREC_HEAD) + two_bytes(download.packet_id)
