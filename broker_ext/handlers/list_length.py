"""Finds out whether a handler's lists are too long for its database. This module does no I/O.

A database reports a statement that takes too long as an outage, so an exception of ``wait_on`` may
mean that a list is too long. But a service with a rate limit raises the same exception, and needs
long lists. A *probe* tells the two apart: right after a list has failed, its first message is
called alone. If the probe succeeds, lists are halved, and grow again with each success.
"""

from __future__ import annotations

from typing import Final

PROBES_MAX: Final = 64
"""After this many probes without a success, the probe is repeated until it succeeds. A list that is
too long can spoil its probe, for example by breaking the connection, and must not stall the
handler. Probes are a second apart, so a limit of one request a minute still gets long lists."""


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

    def begin_probe(self, length: int) -> None:
        """Note that the next call is the probe of a list of this length."""
        self._probed = length
        self._probes += 1

    def succeeded(self, length: int) -> None:
        """Note a call that has returned."""
        if self._probed and length == 1:
            self.limit = (self._probed + 1) // 2
        else:
            self.limit = min(self.limit + self.limit // 8 + 1, self._batch)
        self._probed = self._probes = 0

    def failed(self, length: int, *, is_outage: bool) -> bool:
        """Note a call that has raised. Returns whether a probe has ended with that call."""
        if is_outage and length == 1 and self._probed and self._probes >= PROBES_MAX:
            return False
        probed, self._probed = self._probed, 0
        if is_outage and length == 1:  # so the length is not the cause
            self.limit = self._batch
        return probed > 0 and length == 1
