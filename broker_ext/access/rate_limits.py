"""Rate limits for the CONNECTs of a client id, and for the failed logins of an address."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from ipaddress import IPv6Address
from typing import Final

from storage.system.clock import Clock

BURST_S: Final = 2.0
"""A bucket has the tokens of this many seconds."""
KNOWN_MAX: Final = 100_000
"""Buckets that are remembered. Beyond it the oldest are forgotten (P12)."""
ROUNDING_S: Final = 1e-6
"""A shorter wait is a rounding error."""
PERIOD_S: Final = 60.0
"""The period in which failed logins are counted."""
NETWORK_BYTES: Final = 8
"""The length of the IPv6 prefix that a provider gives to one customer."""


class RateLimit:
    """A token bucket for each key.

    A bucket is stored as the time at which it is full again (generic cell rate algorithm). A full
    bucket is forgotten.

    per_s: the tokens that a bucket gains in a second.
    burst_s: a full bucket has the tokens of this many seconds.
    """

    def __init__(self, per_s: float, burst_s: float = BURST_S) -> None:
        self._each_s = 1 / per_s
        self._burst_s = burst_s
        self._full_at: OrderedDict[Hashable, float] = OrderedDict()
        """Not a dict, which finds its first key by scanning over the deleted ones."""

    def __len__(self) -> int:
        return len(self._full_at)

    def take(self, key: Hashable, now_s: float) -> float:
        """Take a token. Returns how many seconds the caller has to wait for it."""
        full_at = self._full_at
        while full_at:
            oldest = next(iter(full_at))
            if full_at[oldest] > now_s and len(full_at) < KNOWN_MAX:
                break
            del full_at[oldest]
        wait_s = self.wait_s(key, now_s)
        full_at[key] = max(full_at.pop(key, now_s), now_s) + self._each_s
        return wait_s

    def wait_s(self, key: Hashable, now_s: float) -> float:
        """Return how many seconds a caller would have to wait for the next token."""
        full_at_s = max(self._full_at.get(key, now_s), now_s) + self._each_s
        wait_s = full_at_s - now_s - self._burst_s
        return wait_s if wait_s > ROUNDING_S else 0.0


class NotVerifiedError(Exception):
    """A password was not verified: its client has disconnected, or its address failed too often."""


class FailedLogins:
    """Failed logins of each address.

    After too many of them the broker verifies no new password from there for a while. A password
    that was verified before is still accepted, because many devices may share one address. An
    unknown address ("") is not counted.

    each_max: the failed logins that an address may have in a minute, 0 = any number.
    clock: gives the monotonic time.
    """

    def __init__(self, each_max: int, clock: Clock) -> None:
        self._clock = clock
        self._limit = RateLimit(each_max / PERIOD_S, PERIOD_S) if each_max else None

    def count(self, address: str) -> None:
        """Count a failed login."""
        if self._limit is not None and address and not self.are_too_many(address):
            self._limit.take(_origin(address), self._clock.monotonic())

    def are_too_many(self, address: str) -> bool:
        """Whether an address has reached its limit."""
        limit = self._limit
        if limit is None or len(limit) == 0:
            return False
        return limit.wait_s(_origin(address), self._clock.monotonic()) > 0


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
