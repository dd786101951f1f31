"""Finds out whether a handler's lists are too long for its database. This module does no I/O.

A database reports a statement that takes too long as an outage, so an exception of ``wait_on`` may
mean that a list is too long. But a service with a rate limit raises the same exception, and needs
long lists. A *probe* tells the two apart: right after a list has failed, its first message is
called alone. If the probe succeeds, lists are halved, and grow again with each success.

A failed probe proves little after a timeout, because the service may still be working on the list.
So if a list has failed slowly, or for a minute, the probe is repeated until it succeeds.
"""

from typing import Final

TIMEOUT_S_MIN: Final = 0.5
"""A call that fails after this time may have timed out. A rate limit refuses a call at once."""
PROBES_MAX: Final = 64
"""Probes are a second apart, so a limit of one request a minute still gets long lists."""


class ListLength:
    """The length of one handler's lists.

    limit: a longer list has to be halved before its call.
    """

    def __init__(self, batch: int) -> None:
        self.limit = self._batch = batch
        self._probed = 0
        """The length of the list whose probe is the next call, or 0."""
        self._probes_left = PROBES_MAX
        """How many more probes may fail, before a probe is repeated."""

    @property
    def is_shortened(self) -> bool:
        """Whether a recent list was too long."""
        return self.limit < self._batch

    def begin_probe(self, length: int) -> None:
        """Note that the next call is the probe of a list of this length."""
        self._probed = length

    def succeeded(self, length: int) -> None:
        """Note a call that has returned."""
        if self._probed and length == 1:
            self.limit = (self._probed + 1) // 2
        else:
            self.limit = min(self.limit + self.limit // 8 + 1, self._batch)
        self._probed, self._probes_left = 0, PROBES_MAX

    def failed(self, length: int, took_s: float, *, is_outage: bool) -> bool:
        """Note a call that has raised. Returns whether a probed list has to be repeated."""
        if length > 1 or not is_outage:
            self._probed = 0
            if is_outage and took_s >= TIMEOUT_S_MIN:
                self._probes_left = 0
            return False
        if self._probed and not self._probes_left:
            return False
        self.limit = self._batch  # even one message fails, so the length is not the cause
        probed, self._probed = self._probed, 0
        if probed:
            self._probes_left -= 1
        return probed > 0
