"""Decides when QoS 0 is no longer stored, because the disk stays slower than the publishers.

The *backlog* here is the writes that wait for a commit. A full backlog pauses publishers. For a
burst that is right, because nothing is lost. But a stream that is faster than the disk would reach
its online subscribers later and later. So when the backlog is nearly full and also old, the broker
begins to *shed* such QoS 0 messages: it delivers them without storing them.

While the broker sheds, it keeps the backlog short, so that QoS 1 and 2 do not wait for long
commits. A disk that commits quickly again causes no shedding, whatever the load.
"""

import logging
from math import inf
from typing import Final

from storage.commit.duration import CommitDuration
from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable.store")

LAG_S: Final = 2.0
"""The disk is too slow if the last commit and the running commit together take longer."""
NEARLY_FULL: Final = 3 / 4
"""The part of ``commit_bytes_max`` from which a slow disk sheds. No publisher is paused yet."""
SHORT_LAG_S: Final = 0.5
SHORT_BACKLOG: Final = 1 / 8
"""These two replace LAG_S and NEARLY_FULL, until no message has been shed for RECOVERY_S."""
RECOVERY_S: Final = 5.0
SPARED_BYTES: Final = 1 << 10
SPARED_MESSAGES: Final = 4096
"""A payload of up to SPARED_BYTES is still stored while the open batch has fewer messages than
this. So a video stream does not displace sensor readings."""


class Shedding:
    """Decides from the duration of commits which QoS 0 messages are shed."""

    def __init__(self, clock: Clock, duration: CommitDuration) -> None:
        self._clock = clock
        self._duration = duration
        self._last_shed_s = -inf

    def sheds(self, size: int, backlog: float, open_messages: int) -> bool:
        """Return whether a QoS 0 message is delivered without being stored.

        size: the bytes of the payload.
        backlog: the uncommitted bytes with this message, as a part of ``commit_bytes_max``.
        open_messages: the number of messages in the open batch.
        """
        is_spared = size <= SPARED_BYTES and open_messages < SPARED_MESSAGES
        if backlog <= SHORT_BACKLOG or is_spared or not self._duration.is_running:
            return False
        now_s = self._clock.monotonic()
        lag_s = self._duration.previous_s + self._duration.running_s
        if now_s < self._last_shed_s + RECOVERY_S:
            if lag_s <= SHORT_LAG_S:
                return False
        elif backlog > NEARLY_FULL and lag_s > LAG_S:
            log.warning(
                "the disk is too slow: some QoS 0 messages reach online subscribers only; "
                "`amqtt-durable sessions` lists the offline sessions for which they are stored"
            )
        else:
            return False
        self._last_shed_s = now_s
        return True
