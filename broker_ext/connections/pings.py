"""Answers the PINGREQ of a bridge after the bridge's retained QoS 0 messages are stored.

QoS 0 has no acknowledgement. So an amqtt-durable bridge pings after its retained QoS 0 messages,
and takes the PINGRESP as proof that it need not send them again (``bridges.sending``). If the
answer overtook the commit, a crash would leave old values on this broker for ever.

The answer requests no commit: the messages already have a deadline (``Wait.UNAWAITED``).
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from broker_ext.sessions.publisher import Publisher
from broker_ext.wire import PINGRESP, Publish
from storage.system.tasks import spawn

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

WAIT_MAX_S: Final = 4.0
"""After this time, a ping is answered anyway. The bridge then stays connected, and its QoS 0 is
still delivered while the store fails or stalls (P11). Mosquitto's shortest Keep Alive is 5 s."""
WAITING_MAX: Final = 64
"""How many pings can queue behind the pings that wait. Further pings are answered at once."""


class BridgePings:
    """The unanswered pings of one incoming bridge."""

    __slots__ = ("_connection", "_publisher", "_queued", "_task")

    def __init__(self, connection: Connection, publisher: Publisher) -> None:
        self._connection = connection
        self._publisher = publisher
        self._queued = 0
        self._task: asyncio.Task[None] | None = None

    def answer(self) -> None:
        """Answer a PINGREQ, after all earlier PINGREQs."""
        must_wait = self._task or self._unhandled() or self._publisher.unstored_retained()
        if not must_wait or self._queued >= WAITING_MAX:
            self._connection.write(PINGRESP)
            return
        self._queued += 1
        if self._task is None:
            self._task = spawn(self._answer_when_stored())

    def close(self) -> None:
        """Stop waiting, because the connection has ended."""
        if self._task is not None:
            self._task.cancel()

    async def _answer_when_stored(self) -> None:
        while self._queued:
            count, self._queued = self._queued, 0
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_MAX_S):
                    if (handled := self._unhandled()) is not None:
                        await asyncio.wait([handled])
                    if (stored := self._publisher.unstored_retained()) is not None:
                        await asyncio.wait([stored])
            self._connection.write(PINGRESP * count)
        self._task = None

    def _unhandled(self) -> asyncio.Task[None] | None:
        """Return the task of the inbox, if a retained QoS 0 message waits in the inbox."""
        inbound = self._connection.inbound
        if inbound is None or inbound.inbox is None:
            return None
        packets = inbound.inbox.packets
        is_waiting = any(type(one) is Publish and one.retain and not one.qos for one in packets)
        return inbound.inbox.task if is_waiting else None
