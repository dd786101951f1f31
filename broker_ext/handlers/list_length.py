"""Finds out whether a handler's lists are too long for its database. This module does no I/O.

A database reports a statement that takes too long as an outage, so an exception of ``wait_on`` may
mean that a list is too long. But a service with a rate limit raises the same exception, and needs
long lists. A *probe* tells the two apart: right after a list has failed, its first message is
called alone. If the probe succeeds, lists are halved, and grow again with each success.
"""

from __future__ import annotations

from typing import Final

LATE_PROBE_MIN: Final = 4
"""The first probe that waits for the delay, counted since a list has last succeeded."""


class ListLength:
    """The length of one handler's lists.

    limit: a longer list has to be halved before its call.
    """

    def __init__(self, batch: int) -> None:
        self.limit = self._batch = batch
        self._probed = 0
        """The length of the list whose probe is the next call, or 0."""
        self._probes = 0

    @property
    def is_shortened(self) -> bool:
        """Whether a recent list was too long."""
        return self.limit < self._batch

    def begin_probe(self, length: int) -> bool:
        """Note that a list of this length is probed. Returns whether to probe without a delay.

        After a delay, a success says little about the length. But a list that is too long can also
        spoil the next call, for example by breaking the connection. So that such a list does not
        stall the handler, the fourth, eighth, sixteenth, ... probe waits.
        """
        self._probed = length
        self._probes += 1
        return self._probes < LATE_PROBE_MIN or self._probes.bit_count() > 1

    def succeeded(self, length: int) -> None:
        """Note a call that has returned."""
        if self._probed and length == 1:
            self.limit = (self._probed + 1) // 2
        else:
            self.limit = min(self.limit + self.limit // 8 + 1, self._batch)
            self._probes = 0
        self._probed = 0

    def failed(self, length: int, *, is_outage: bool) -> bool:
        """Note a call that has raised. Returns whether the call was a probe."""
        probed, self._probed = self._probed, 0
        if is_outage and length == 1:  # so the length is not the cause
            self.limit = self._batch
        return probed > 0 and length == 1
