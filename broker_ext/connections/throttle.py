"""Enforces a client's ``rate_limit`` by delaying its messages.

A message over the limit waits in the connection's inbox, unacknowledged. The client's
acknowledgements and pings are still handled, until the inbox is full and reading pauses.

A message passes whenever its client is not in *debt*, and is then charged to the client's budget.
So even a message larger than the burst passes, and the next message waits correspondingly longer.
The debt belongs to the client id, so reconnecting does not clear the debt.

Retransmissions must not be charged, or a client that retransmits every second, as ESP-IDF does,
would never catch up. A retransmission of a message that still waits is neither charged nor routed.
But behind a full inbox, retransmissions are read only after the PUBACK, and must be routed as new
messages [MQTT-4.3.2-2]. So each delayed message has a limited number of *free copies*.

A PINGREQ behind a full inbox is not read either, so the client gets an unrequested PINGRESP. Paho
for Java disconnects at that packet, but accepts acknowledgements as a sign of life. ESP-IDF pings
on a fixed timer, and accepts only a PINGRESP. So the PINGRESP is left out while acknowledgements
flow, unless the client has shown that it behaves differently from Paho for Java.
"""

import asyncio
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final

from broker_ext.access.rate_limits import PublishBudget
from broker_ext.wire import PINGRESP, LongRequest, Packet, Pingreq, Publish, Subscribe, Unsubscribe

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

WAIT_MIN_S: Final = 0.02
"""The shortest wait. At a high rate, messages pass in batches instead of needing a timer each."""
WAIT_MAX_S: Final = 60.0
"""A longer wait is split up, so that the client stays listed as throttled in ``problems``."""
FREE_COPIES_PER_S: Final = 8
FREE_COPIES_MAX: Final = 16
"""The limits of uncharged retransmissions for one message.

The first applies per second that the message waits at the front of the inbox, the second in total.
"""
DELAYED_MAX: Final = 128
"""How many delayed messages a connection remembers."""
SMALL_WINDOW: Final = 10
"""How many unacknowledged messages Paho for Java has by default."""

_REQUESTS: Final = frozenset({Subscribe, Unsubscribe, LongRequest})
"""Messages that follow such a packet may go into the inbox, where they are charged one by one."""


class Throttle:
    """The rate limit of one connection.

    keep_alive_s: the connection's Keep Alive, or 0 if disabled.
    prepaid: how many of the next messages in the inbox ``admits`` has already charged.
    """

    __slots__ = (
        "_acknowledged_s",
        "_budget",
        "_client_id",
        "_clock",
        "_connection",
        "_free_copies",
        "_has_own_timer",
        "_lifts_s",
        "_ping_s",
        "_pinged_s",
        "_waited_s",
        "_woken",
        "prepaid",
    )

    def __init__(
        self, connection: Connection, client_id: bytes, budget: PublishBudget, keep_alive_s: int
    ) -> None:
        self.prepaid = 0
        self._connection = connection
        self._client_id = client_id
        self._budget = budget
        self._clock = connection.registry.committer.clock
        self._ping_s = keep_alive_s / 2 or inf
        self._pinged_s = self._clock.monotonic()
        """When the last PINGRESP was sent."""
        self._acknowledged_s = -inf
        """When the last message with QoS 1 or 2 passed."""
        self._has_own_timer = False
        """The client has pinged or retransmitted long before its Keep Alive was over."""
        self._lifts_s = inf
        self._waited_s = 0.0
        """How long the next message has already waited in ``wait_for_credit``."""
        self._woken: asyncio.Event | None = None
        """Interrupts the current wait. None while no message waits."""
        self._free_copies: dict[int, int] = {}
        """Fingerprint of a delayed message -> its remaining free copies. The oldest is first."""

    @property
    def is_waiting(self) -> bool:
        """Whether a message waits for the limit."""
        return self._woken is not None

    def observe(self, packets: list[Packet]) -> None:
        """Learn from newly read packets whether the client needs unrequested PINGRESPs."""
        inbound, now_s = self._connection.inbound, self._clock.monotonic()
        inbox = None if inbound is None else inbound.inbox
        for packet in packets:
            if type(packet) is Pingreq:
                self._has_own_timer |= now_s < self._pinged_s + 1.5 * self._ping_s
                self._pinged_s = now_s
            elif inbox is not None and inbox.has_original(packet):
                self._has_own_timer = True

    def admits(self, packets: list[Packet]) -> bool:
        """Charge the messages and return True, if all of them may be handled at once."""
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
        if any(type(one) is Publish and one.qos for one in packets):
            self._acknowledged_s = now_s
        return True

    async def admit(self, packet: Publish) -> None:
        """Wait until a message may be handled, and charge it."""
        if self.prepaid:
            self.prepaid -= 1
            return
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
        if packet.qos:
            self._acknowledged_s = self._clock.monotonic()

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
        """Sleep for up to ``seconds``, with the Keep Alive timeout suspended."""
        connection = self._connection
        problems = connection.connection_set.events.problems
        problems.throttled(self._client_id, self._budget.rate, self._clock.now_ms())
        if self._needs_pingresp(now_s):
            self._pinged_s = now_s
            connection.write(PINGRESP)
        self._woken = asyncio.Event()
        with suppress(TimeoutError):
            async with asyncio.timeout(min(seconds, self._ping_s / 2, WAIT_MAX_S)):
                await self._woken.wait()
        self._woken = None
        connection.timer.restart_keep_alive()

    def _needs_pingresp(self, now_s: float) -> bool:
        """Return whether the client may soon disconnect, because its PINGREQ is not being read."""
        connection = self._connection
        if not connection.channel.paused or now_s < self._pinged_s + self._ping_s:
            return False
        inbox = None if connection.inbound is None else connection.inbound.inbox
        has_large_window = inbox is not None and len(inbox.packets) > SMALL_WINDOW
        is_silent = now_s >= self._acknowledged_s + self._ping_s
        return is_silent or has_large_window or self._has_own_timer

    def lift(self, after_s: float = 0) -> None:
        """Let the waiting messages pass at full speed, because the connection is about to end.

        This is an *advance* on the budget. A client that has just had an advance cannot get another
        by disconnecting or reconnecting.

        after_s: the delay, if the client has disconnected or reconnected. With 0, the limit is
            lifted immediately and unconditionally, as when a token expires or the broker stops.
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
