"""Inbound messages that are not downloaded: too large for this broker, or for the link. Pure.

MQTT cannot resume a download, and the remote broker begins each connection with the same message.

Rule 1. A message is given up if connections keep ending in the middle of it, for over a minute.
        They must carry a part of it, so that a small message would get through.
Rule 2. A message that is given up or too large is acknowledged as soon as its topic has come.
Rule 3. If it comes again, the link may break before the remote broker reads any acknowledgement. So
        it gets none during its download. If that breaks off, too, the remote broker is known to
        wait for one, and the next connection sends it right behind its CONNECT.
"""

from __future__ import annotations

from collections import deque
from enum import Enum, auto
from typing import Final, NamedTuple

from broker_ext.wire import PACKET_ID, PUBACK_HEAD, PUBREC_HEAD

BREAKS_MAX: Final = 8
TIMEOUT_S: Final = 60.0
"""Both must be reached, because the dead letter has no payload."""
CARRIED_BYTES_MIN: Final = 1024
REFUSED_MAX: Final = 16
"""Messages whose acknowledgement may be lost with one connection."""


class Download(NamedTuple):
    """A PUBLISH, as far as its head tells. size: of the whole packet."""

    qos: int
    retain: bool
    topic: bytes
    packet_id: int
    size: int


class DownloadAction(Enum):
    """What the reader does with a PUBLISH that is not whole yet."""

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
        """The message in which connections have ended last."""
        self._breaks = 0
        self._since_s = 0.0
        self._refused: deque[Download] = deque(maxlen=REFUSED_MAX)
        self._is_given_up = False
        self._repeated: Download | None = None
        """A refused message that has come again, and has no acknowledgement (rule 3)."""
        self._has_answered_ahead = False

    def handling(self, download: Download, *, is_too_large: bool) -> DownloadAction:
        """Decide about a PUBLISH whose head has come."""
        if self._is_given_up and download == self._broken:
            self._is_given_up = False  # a later message may have the same head
        elif not is_too_large:
            return DownloadAction.TAKE
        if not download.qos or download not in self._refused:
            return DownloadAction.REFUSE_NOW
        self._repeated = download
        return DownloadAction.REFUSE_AT_END

    def refuse(self, download: Download) -> bool:
        """Note that a message gets its dead letter. Returns whether it may have one already."""
        is_known = download in self._refused
        if not is_known:
            self._refused.append(download)
        return is_known

    def completed(self, packet_id: int) -> None:
        """Note that the link has carried a whole message."""
        if self._broken is not None and self._broken.packet_id == packet_id:
            self._broken = None

    def connection_ended(self, download: Download | None, carried: int, now_s: float) -> None:
        """Apply rules 1 and 3.

        download: the message that has come in part and has no acknowledgement, None = none has.
        carried: the bytes of it that have come.
        """
        if self._has_answered_ahead:
            download = None  # the remote broker may have read that answer since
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
        """Each SUBSCRIBE brings a retained message with another packet id."""
        broken = self._broken
        if broken is not None and download.retain:
            download = download._replace(packet_id=broken.packet_id)
        return download == broken

    def owe_nothing(self) -> None:
        """Send nothing behind the next CONNECT."""
        self._repeated = None

    def answer_ahead(self) -> bytes:
        """Return what a new connection sends behind its CONNECT (rule 3)."""
        download, self._repeated = self._repeated, None
        self._has_answered_ahead = download is not None
        if download is None:
            return b""
        return (PUBACK_HEAD if download.qos == 1 else PUBREC_HEAD) + PACKET_ID[download.packet_id]
