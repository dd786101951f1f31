"""How often a client id may connect, and logins from one address may fail."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from ipaddress import IPv6Address
from typing import Final

from storage.system.clock import Clock

BURST_S: Final = 2.0
"""The allowance of so many seconds may be used at once."""
KNOWN_MAX: Final = 100_000
"""Allowances that are remembered. Beyond it the oldest are forgotten (P12)."""
ROUNDING_S: Final = 1e-6
"""A shorter wait is a rounding error."""
PERIOD_S: Final = 60.0
"""Failed logins are counted for so long."""
NETWORK_BYTES: Final = 8
"""Bytes of an IPv6 address that one customer of a provider has for himself."""


class RateLimit:
    """How often each of many may do something: ``per_s`` times a second in the long run, and at
    once as often as in ``burst_s``.

    This is a token bucket for each, stored as the time at which it is full again (generic cell rate
    algorithm). A full bucket is forgotten.
    """

    def __init__(self, per_s: float, burst_s: float = BURST_S) -> None:
        self._each_s = 1 / per_s
        self._burst_s = burst_s
        self._full_at: OrderedDict[Hashable, float] = OrderedDict()
        """Not a dict, which finds its first key by scanning over the deleted ones."""

    def __len__(self) -> int:
        return len(self._full_at)

    def take(self, who: Hashable, now_s: float) -> float:
        """Count one time. Returns how many seconds it has to wait."""
        full_at = self._full_at
        while full_at:
            oldest = next(iter(full_at))
            if full_at[oldest] > now_s and len(full_at) < KNOWN_MAX:
                break
            del full_at[oldest]
        wait_s = self.wait_s(who, now_s)
        full_at[who] = max(full_at.pop(who, now_s), now_s) + self._each_s
        return wait_s

    def wait_s(self, who: Hashable, now_s: float) -> float:
        """Return how many seconds the next time would have to wait."""
        full_at_s = max(self._full_at.get(who, now_s), now_s) + self._each_s
        wait_s = full_at_s - now_s - self._burst_s
        return wait_s if wait_s > ROUNDING_S else 0.0


class NotVerifiedError(Exception):
    """A password was not verified: its client has left, or its address failed too often."""


class FailedLogins:
    """Failed logins of each address.

    After too many of them the broker verifies no new password from there for a while. A password
    that was verified before is still accepted, because many devices may share one address.
    each_max: how many an address may have in a minute, 0 = any number. An unknown address ("") is
    not counted.
    """

    def __init__(self, each_max: int, clock: Clock) -> None:
        self._clock = clock
        self._allowance = RateLimit(each_max / PERIOD_S, PERIOD_S) if each_max else None

    def count(self, address: str) -> None:
        """Count a failed login."""
        if self._allowance is not None and address and not self.are_too_many(address):
            self._allowance.take(_origin(address), self._clock.monotonic())

    def are_too_many(self, address: str) -> bool:
        """Whether an address had too many."""
        allowance = self._allowance
        if allowance is None or len(allowance) == 0:
            return False
        return allowance.wait_s(_origin(address), self._clock.monotonic()) > 0


def _origin(address: str) -> str | bytes:
    """Return the name under which an address is counted.

    >>> _origin("2001:db8::1") == _origin("2001:db8::2")
    True
    """
    try:
        ip = IPv6Address(address)
    except ValueError:
        return address
    return str(ip.ipv4_mapped) if ip.ipv4_mapped else ip.packed[:NETWORK_BYTES]
