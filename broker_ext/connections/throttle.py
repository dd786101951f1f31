"""Holds a client to its ``rate_limit`` by handling its messages later.

Rule 1. A message over the limit waits in the inbox, unacknowledged. The client's acknowledgements
        and pings pass it, until the inbox is full and the socket is not read.
Rule 2. A message passes if its client is not in debt, and is charged then. So one that is larger
        than a burst passes, too, and the next one waits for it.
Rule 3. The debt belongs to the client id, so a reconnect does not clear it.
Rule 4. When the client has hung up or reconnected, its token expires, or the broker stops, the
        throttle is lifted in time for what waits to be handled at full speed. That is an
        *advance*. A client that has just had one gets none by hanging up or reconnecting.
Rule 5. The keep alive does not run while a message waits. A client whose pings are not read gets
        PINGRESP all the same, or it would hang up.
Rule 6. A retransmission of a message that still waits is not charged, and not routed. Otherwise a
        client that retransmits every second, as ESP-IDF does, would never catch up.
Rule 7. Behind a full inbox, retransmissions are read only after the PUBACK, and have to be routed
        as new messages [MQTT-4.3.2-2]. For the same reason as in rule 6, a limited number of exact
        copies of a message that had to wait are not charged.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from broker_ext.access.rate_limits import PublishBudget
from broker_ext.wire import PINGRESP, LongRequest, Packet, Publish, Subscribe, Unsubscribe

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

WAIT_MIN_S: Final = 0.02
"""At a high rate the messages pass in batches, and not each with a timer of its own."""
WAIT_MAX_S: Final = 60.0
"""A long wait is made of several, each of which renews the client's problem."""
FREE_COPIES_PER_S: Final = 8
FREE_COPIES_MAX: Final = 16
"""Retransmissions of one message that are routed without a charge: for each second that the message
waits at the front of the inbox, and in total."""
DELAYED_MAX: Final = 128
"""How many delayed messages a connection remembers."""

_REQUESTS: Final = frozenset({Subscribe, Unsubscribe, LongRequest})
"""The packets behind one of these may go into the inbox, where they are charged one by one."""


class Throttle:
    """The rate limit of one connection.

    keep_alive_s: that of the connection, 0 = there is none.
    """

    __slots__ = (
        "_budget",
        "_client_id",
        "_clock",
        "_connection",
        "_free_copies",
        "_lifts_s",
        "_ping_s",
        "_pinged_s",
        "_waited_s",
        "_woken",
    )

    def __init__(
        self, connection: Connection, client_id: bytes, budget: PublishBudget, keep_alive_s: int
    ) -> None:
        self._connection = connection
        self._client_id = client_id
        self._budget = budget
        self._clock = connection.registry.committer.clock
        self._ping_s = keep_alive_s / 2 or inf
        self._pinged_s = self._clock.monotonic()
        self._lifts_s = inf
        self._waited_s = 0.0
        """How long the next message has already waited in ``wait_for_credit``."""
        self._woken: asyncio.Event | None = None
        """Ends the present wait. None = no message waits."""
        self._free_copies: dict[int, int] = {}
        """Fingerprint of a delayed message -> its remaining free copies. The oldest is first."""

    @property
    def is_waiting(self) -> bool:
        """Whether a message waits for the limit."""
        return self._woken is not None

    def admits(self, packets: list[Packet]) -> bool:
        """Whether all messages among some packets may be handled at once. Charges them then."""
        sizes = [_size(packet) for packet in packets if type(packet) is Publish]
        now_s = self._clock.monotonic()
        if not sizes or now_s >= self._lifts_s:
            return True
        if len(sizes) < len(packets) and not _REQUESTS.isdisjoint(map(type, packets)):
            return False
        if self._free_copies and any(type(one) is Publish and one.dup for one in packets):
            return False
        if self._budget.debt_s(self._client_id, now_s, len(sizes) - 1, sum(sizes) - sizes[-1]):
            return False
        self._budget.charge(self._client_id, now_s, len(sizes), sum(sizes))
        return True

    async def admit(self, packet: Publish) -> None:
        """Wait until a message may be handled, and charge it."""
        waited_s, self._waited_s = self._waited_s, 0.0
        if packet.dup and self._free_copies.get(fingerprint := _fingerprint(packet)):
            self._free_copies[fingerprint] -= 1
            return
        if packet.qos == 1:
            self._expect_copies(packet, waited_s)
        if await self._wait_out_debt():
            self._budget.charge(self._client_id, self._clock.monotonic(), 1, _size(packet))
        else:
            self._budget.advance(self._client_id, self._clock.monotonic())

    async def wait_for_credit(self) -> None:
        """Wait on behalf of a message that is not in memory yet. Call ``admit`` afterwards."""
        self._waited_s = self._budget.debt_s(self._client_id, self._clock.monotonic())
        await self._wait_out_debt()

    async def _wait_out_debt(self) -> bool:
        """Wait until the client is not in debt. Returns False if the limit is lifted first."""
        while (now_s := self._clock.monotonic()) < self._lifts_s:
            debt_s = self._budget.debt_s(self._client_id, now_s)
            if not debt_s:
                return True
            await self._wait(min(max(debt_s, WAIT_MIN_S), self._lifts_s - now_s), now_s)
        return False

    def _expect_copies(self, packet: Publish, waited_s: float) -> None:
        free_copies = self._free_copies
        wait_s = waited_s + self._budget.debt_s(self._client_id, self._clock.monotonic())
        if count := int(min(wait_s * FREE_COPIES_PER_S, FREE_COPIES_MAX)):
            free_copies[_fingerprint(packet)] = count
        if len(free_copies) > DELAYED_MAX:
            del free_copies[next(iter(free_copies))]

    async def _wait(self, seconds: float, now_s: float) -> None:
        connection = self._connection
        problems = connection.connection_set.events.problems
        problems.throttled(self._client_id, self._budget.rate, self._clock.now_ms())
        if connection.channel.paused and now_s >= self._pinged_s + self._ping_s:
            self._pinged_s = now_s
            connection.write(PINGRESP)
        self._woken = asyncio.Event()
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, self._ping_s / 2, WAIT_MAX_S)):
                await self._woken.wait()
        self._woken = None
        connection.timer.restart_keep_alive()

    def lift(self, after_s: float = 0) -> None:
        """Let all messages pass, because the connection is about to end.

        after_s: when, if it is the client that ends it (rule 4). 0 = now, in any case.
        """
        now_s = self._clock.monotonic()
        if not after_s or self._budget.may_advance(self._client_id, now_s):
            self._lifts_s = min(self._lifts_s, now_s + after_s)
        if self._woken is not None:
            self._woken.set()

    def restore(self) -> None:
        """Undo ``lift``."""
        self._lifts_s = inf


def _size(packet: Publish) -> int:
    return len(packet.topic) + len(packet.payload) + len(_properties(packet))


def _fingerprint(packet: Publish) -> int:
    """Identify a message without keeping its payload. A collision only spares a charge."""
    return hash((packet.packet_id, packet.qos, packet.topic, packet.payload, _properties(packet)))


def _properties(packet: Publish) -> bytes:
    return b"" if packet.properties is None else packet.properties.forwarded()
