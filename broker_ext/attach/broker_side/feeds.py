"""The temporary subscriptions on one connection of a program.

Each is the ``InlineClient`` of an embedded subscription. The program asks for messages when it has
none left, so the backlog of a slow reader stays in its session, under the session's limits.
"""

from typing import Final

from broker_ext.attach import frames
from broker_ext.attach.link import ProgramLink
from broker_ext.attach.machine_clock import OFFSET_S
from broker_ext.inline.client import InlineClient
from broker_ext.inline.delivery import InlineDelivery
from broker_ext.inline.sessions import InlineSessions
from storage.system.timeline import Timeline

FEEDS_MAX: Final = 2000
"""The most subscriptions of one connection."""
TAKE_MAX: Final = 100
TAKE_BYTES: Final = 1 << 16
"""A reply takes no further message when it has TAKE_MAX messages, or this many bytes."""


class ProgramFeeds:
    """The subscriptions of one connection, by the numbers that the program has chosen."""

    def __init__(self, sessions: InlineSessions, link: ProgramLink) -> None:
        self._sessions = sessions
        self._link = link
        self._clients: dict[int, InlineClient] = {}
        self._sent_timelines: dict[int, Timeline] = {}
        self._taking: set[int] = set()

    async def answer(self, request: frames.LinkRequest) -> frames.LinkReply:
        """Return the reply. Raises as ``subscribe`` and its iteration do, and BadFrame."""
        match request:
            case frames.TakeRequest(feed):
                if feed in self._taking:
                    raise frames.BadFrame("a subscription asks for messages twice at a time")
                self._taking.add(feed)
                try:
                    return await self._take(feed)
                finally:
                    self._taking.remove(feed)
            case frames.SubscribeRequest():
                return await self._subscribe(request)
            case frames.UnsubscribeRequest(feed):
                self._sent_timelines.pop(feed, None)
                if (client := self._clients.pop(feed, None)) is not None:
                    client.close()
                return frames.LinkReply()
            case frames.PingRequest():
                return frames.LinkReply()
        raise frames.BadFrame(f"{request!r} is out of place")

    async def _subscribe(self, request: frames.SubscribeRequest) -> frames.SubscribeReply:
        if request.feed in self._clients:
            raise frames.BadFrame("two subscriptions have the same number")
        if len(self._clients) >= FEEDS_MAX:
            raise RuntimeError(
                f"an event loop of an attached program can have {FEEDS_MAX:,} subscriptions: let "
                "several tasks share the messages of one subscription"
            )
        client = self._sessions.client(None, request.filters, request.max_inflight)
        client.begin()
        self._clients[request.feed] = client  # before any wait, for the ``UnsubscribeRequest``
        await client.opened()
        return frames.SubscribeReply(
            client.client_id, self._sessions.registry.settings.log_exceptions
        )

    async def _take(self, feed: int) -> frames.TakeReply:
        client = self._clients.get(feed)
        if client is None or (first := await client.next()) is None:
            return frames.TakeReply([], None, 0)
        deliveries = _with_ready(first)
        # Until they are encoded, the messages of all readers share their payloads.
        await self._link.drained()
        timeline = client.timeline
        is_known = self._sent_timelines.get(feed) is timeline
        if not (is_known or client.is_closed):
            self._sent_timelines[feed] = timeline
        clock = self._sessions.registry.committer.clock
        return frames.TakeReply(
            list(map(frames.pack_delivery, deliveries)),
            None if is_known else timeline,
            clock.now_ms() - round((clock.monotonic() - OFFSET_S) * 1000),
        )

    def close(self) -> None:
        """End all subscriptions, because the connection has ended or the broker stops."""
        for client in self._clients.values():
            client.close()


def _with_ready(first: InlineDelivery) -> list[InlineDelivery]:
    """Return the deliveries of one reply."""
    deliveries, size = [first], 0
    while len(deliveries) < TAKE_MAX:
        entry = deliveries[-1].entry
        size += len(entry.topic) + len(entry.payload) + len(entry.properties)
        if size >= TAKE_BYTES or (delivery := first.source.take()) is None:
            break
        deliveries.append(delivery)
    return deliveries
