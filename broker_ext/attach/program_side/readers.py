"""Temporary subscriptions. ``feeds`` is the other end.

The subscriptions of one event loop share a connection, from the first to the last of them. So they
need no start, and their messages never wait in front of a handler's call or of a publish.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count
from typing import Final

from broker_ext.attach import frames
from broker_ext.attach.link import ALIVE_S, SILENCE_S, LinkLost, ProgramLink
from broker_ext.attach.program_side.errors import BrokerUnavailable
from broker_ext.inline.call import CallContext
from broker_ext.inline.delivery import SUCCESS, InlineDelivery
from broker_ext.inline.failures import log_invalid_payload
from broker_ext.metrics.log_limits import LoggedSubjects
from storage.api.outbox import Failure
from storage.system.clock import Clock
from storage.system.tasks import Tasks, schedule
from storage.system.timeline import Timeline

GONE: Final = "the subscription has lost its connection to the broker: subscribe again"

type ConnectLink = Callable[[ProgramLink], Awaitable[None]]
"""Connects a link to the broker. Raises BrokerUnavailable, or RuntimeError for a refusal."""


class ReaderConnection:
    """The connection of one event loop's subscriptions.

    readers: the subscriptions that have not ended. The last of them closes the connection.
    is_settled: is set when the link is connected, or has ended.
    """

    def __init__(self, connect: ConnectLink, on_ended: Callable[[], object]) -> None:
        self.link = ProgramLink(refuse_request, self._lost)
        self.readers: set[RemoteReader] = set()
        self.is_settled = asyncio.Event()
        self._error: Exception = BrokerUnavailable(GONE)
        self._on_ended = on_ended
        self._tasks = Tasks()
        self._tasks.spawn(self._run(connect))

    async def _run(self, connect: ConnectLink) -> None:
        """Connect, and show life. Silence is counted, so a pause of this process adds little."""
        link = self.link
        try:
            await connect(link)
            self.is_settled.set()
            while link.silent_s < SILENCE_S:
                link.tell(frames.PingRequest())
                await asyncio.sleep(ALIVE_S)
                link.silent_s += ALIVE_S
            self._error = BrokerUnavailable(f"the broker has not answered for {SILENCE_S} s")
        except RuntimeError as error:
            self._error = error
        finally:
            link.close()

    def _lost(self) -> None:
        self._on_ended()
        self._tasks.cancel_nowait()
        self.is_settled.set()
        for reader in list(self.readers):
            reader.fail(self._error)

    def close(self) -> None:
        """End all iterations without an error."""
        for reader in list(self.readers):
            reader.leave(None)


async def refuse_request(request: frames.LinkRequest) -> frames.LinkReply:
    """Answer on a connection where only the program asks."""
    raise frames.BadFrame(f"{request!r} is out of place")


class RemoteReaders:
    """The subscriptions of one ``DurableBroker``, in all event loops."""

    def __init__(self, connect: ConnectLink, clock: Clock) -> None:
        self.clock = clock
        self._connect = connect
        self._connections: dict[asyncio.AbstractEventLoop, ReaderConnection] = {}

    def connection(self) -> ReaderConnection:
        """Return the connection of the running event loop, which may still be connecting."""
        loop, connections = asyncio.get_running_loop(), self._connections
        if loop not in connections:
            connections[loop] = ReaderConnection(self._connect, lambda: connections.pop(loop))
        return connections[loop]

    def close(self) -> None:
        """End all iterations, because the program stops."""
        for loop, connection in list(self._connections.items()):
            with suppress(RuntimeError):  # the loop is closed, so nobody iterates
                loop.call_soon_threadsafe(connection.close)


class RemoteReader:
    """The ``SubscriptionClient`` and the ``DeliverySource`` of one temporary subscription."""

    name: Final = None
    session_present: Final = False
    is_window_full: Final = False
    max_inflight: Final = 0
    _numbers: Final = count(1)

    def __init__(
        self, readers: RemoteReaders, filters: list[str], max_inflight: int | None
    ) -> None:
        self.client_id = b""
        self.call_context = CallContext(asyncio.get_running_loop(), threading.get_ident(), None)
        self.timeline = Timeline()
        self._readers = readers
        self._request = frames.SubscribeRequest(next(self._numbers), filters, max_inflight)
        self._connection: ReaderConnection
        self._received: deque[InlineDelivery] = deque()
        self._clock_offset_ms = 0
        self._taking: asyncio.Task[None] | None = None
        """Asks the broker for messages. The task outlasts a cancelled wait, so none is lost."""
        self._changed = asyncio.Event()
        self._error: Exception | None = None
        self._is_closed = False
        self._logged = LoggedSubjects(readers.clock.monotonic)
        self._logs_whole = False

    def begin(self) -> None:
        self._connection = self._readers.connection()
        self._connection.readers.add(self)

    async def enter(self) -> None:
        await self._connection.is_settled.wait()
        if not self._is_closed:
            with suppress(LinkLost):  # ``fail`` has the error
                reply = await self._connection.link.ask(self._request, frames.SubscribeReply)
                self.client_id, self._logs_whole = reply.client_id, reply.log_exceptions
        if self._error is not None:
            raise self._error

    async def next(self, *, continues_batch: bool = False) -> InlineDelivery | None:
        while not self._is_closed:
            if self._received:
                delivery = self._received.popleft()
                if not 0 < delivery.entry.expires_ms <= self._broker_ms():
                    return delivery
                continue
            if self._error is not None:
                if continues_batch:
                    break
                raise self._error
            if self._taking is None:
                self._taking = schedule(self._take())
            self._changed.clear()
            await self._changed.wait()
        return None

    def _broker_ms(self) -> float:
        now_s = self._connection.link.broker_s(self._readers.clock.monotonic())
        return now_s * 1000 + self._clock_offset_ms

    async def _take(self) -> None:
        request = frames.TakeRequest(self._request.feed)
        try:
            reply = await self._connection.link.ask(request, frames.TakeReply)
        except LinkLost:
            return  # the connection has called ``fail``
        except frames.EXPECTED_ERRORS as error:
            self.fail(error)
            return
        finally:
            self._taking = None
        if not reply.deliveries:
            self.fail(BrokerUnavailable(GONE))
        self.timeline = reply.timeline or self.timeline
        self._clock_offset_ms = reply.clock_offset_ms
        for packed in reply.deliveries:
            delivery = frames.unpack_delivery(self, packed, 0)
            delivery.result = SUCCESS
            self._received.append(delivery)
        self._changed.set()

    def fail(self, error: Exception) -> None:
        """Have the iteration raise an error, unless the subscription has ended."""
        if not self._is_closed:
            self._error = self._error or error
            self._changed.set()

    def invalid_payload(self, delivery: InlineDelivery) -> None:
        if self._logged.may_log():
            log_invalid_payload(self.client_id, delivery, is_kept=False, is_whole=self._logs_whole)

    def leave(self, _error: BaseException | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        self._received.clear()
        self._changed.set()
        connection = self._connection
        connection.readers.remove(self)
        if connection.readers:
            connection.link.tell(frames.UnsubscribeRequest(self._request.feed))
        else:
            connection.link.close()

    def take(self) -> None:
        """Return nothing, because ``next`` returns all messages."""

    async def add_ready(self, deliveries: list[InlineDelivery], limit: int) -> None:
        """Add nothing."""

    def settle(self, delivery: InlineDelivery, failure: Failure, said: bytes) -> bool:
        """Do nothing: the broker has settled the delivery."""
        del delivery, failure, said
        return False
