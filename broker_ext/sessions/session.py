"""The session of a connected client, composed of its parts:

    client          identity, connection and state, which all parts share
    publisher       PUBLISH from the client
    subscriber      messages for the client, from the router and the history
    sender          the queues in which they wait, and PUBLISH to the client
    subscriptions   SUBSCRIBE and UNSUBSCRIBE
    gate, denials   the ACL check of each delivery, and subscriptions that it has paused
    receipt         whether the client has read a CONNACK that reports a loss

The object exists while the client is connected. A persistent (*durable*) session has a record in
the store. A *transient* one has none, and ends with its connection [MQTT-3.1.2-6].
"""

from __future__ import annotations

from typing import Final

from broker_ext.history.record import Record
from broker_ext.metrics.counters import DropReason
from broker_ext.sessions.authorizer import Authorizer
from broker_ext.sessions.client import ENDED, ONLINE, BrokerParts, Client
from broker_ext.sessions.feed import Ask
from broker_ext.sessions.peer import ConnectRequest, End, Grant
from broker_ext.sessions.publisher import Publisher
from broker_ext.sessions.receipt import Receipt
from broker_ext.sessions.subscriber import Subscriber
from broker_ext.sessions.subscriptions import Subscriptions
from broker_ext.wire import ReasonString
from storage.api import RECEIVED, Consumer, Entry, LostBacklog, Snapshot

TRANSIENT: Final = Snapshot(Consumer(0, b"", b"", b"", "", 1 << 62), (), (), {}, frozenset())
"""Of a transient session. Its cursor is behind every entry, so it reads none."""


class Session:
    """One client's session on one connection: what the connection and the registry see of it.

    snapshot: of its record, or TRANSIENT. needs_bind: its position is of another generation.
    send_more: call it after acknowledgements were handled, and when the socket has room again.
    """

    __slots__ = (
        "__weakref__",
        "_authorizer",
        "_changes",
        "arrival",
        "client",
        "client_id",
        "consumer_id",
        "cursor",
        "denials",
        "durable",
        "expiry_s",
        "incarnation",
        "login",
        "peer",
        "publisher",
        "receipt",
        "record",
        "send_more",
        "subscriber",
        "subscriptions",
        "user",
        "window",
    )

    def __init__(
        self,
        parts: BrokerParts,
        request: ConnectRequest,
        snapshot: Snapshot,
        *,
        needs_bind: bool = False,
    ) -> None:
        self.peer = request.connection
        self.client_id = request.packet.client_id
        self.user = request.user
        self.arrival = request.arrival
        self.login = request.login
        self.incarnation = request.incarnation
        self.expiry_s = request.expiry_s
        self.consumer_id = snapshot.consumer.id
        self.durable = self.consumer_id != 0

        client = self.client = Client(parts, request, durable=self.durable)
        self.publisher = Publisher(client, snapshot.inbound)
        subscriber = self.subscriber = Subscriber(client, snapshot, needs_bind=needs_bind)
        self._changes = Subscriptions(subscriber)
        self.denials = self._changes.denials
        self._authorizer = Authorizer(subscriber, self.denials) if parts.router.checks_acl else None
        subscriber.sender.authorizer = self._authorizer

        self.receipt: Receipt | None = None
        self.record = client.record
        self.window = subscriber.window
        self.cursor = subscriber.cursor
        self.subscriptions = subscriber.subscriptions
        self.send_more = subscriber.send_more

    def __repr__(self) -> str:
        kind = "durable" if self.durable else "transient"
        return f"<{kind} session {self.client_id!r}>"

    @property
    def has_ended(self) -> bool:
        """Whether it has ended."""
        return self.client.state is ENDED

    def start(self, denied: set[bytes]) -> None:
        """Begin to deliver: CONNACK is sent. denied: stored filters that the ACL denies now."""
        if self.has_ended:
            return
        self.denials.start(denied)
        self.client.state = ONLINE
        if self.durable:
            self.subscriber.resume()
        else:
            self.subscriber.sender.send()

    def await_receipt(self, keep_alive_s: int) -> None:
        """Watch whether the client reads its CONNACK, which has something to report."""
        self.receipt = Receipt(self.client, self.publisher, self.window, keep_alive_s)

    def deliver(self, entry: Entry, qos: int) -> None:
        """Deliver a message to this client alone, whatever it has subscribed to."""
        self.subscriber.deliver(entry, qos)

    def pubrec(self, packet_id: int) -> None:
        self.subscriber.sender.pubrec(packet_id)

    def recheck(self) -> None:
        """Ask about denied subscriptions now: the client's rights may have changed."""
        self.denials.recheck()

    # ------------------------------------------------------------ see ``Subscriptions``

    def can_subscribe_now(self, grants: list[Grant]) -> bool:
        return self._changes.can_subscribe_now(grants)

    def subscribe_now(self, grants: list[Grant]) -> list[int]:
        return self._changes.subscribe_now(grants)

    async def subscribe(self, grants: list[Grant]) -> list[int]:
        return await self._changes.subscribe(grants)

    async def read_history(self, grants: list[Grant], ask: Ask) -> tuple[list[int], ReasonString]:
        return await self._changes.read_history(grants, ask)

    def suback_sent(self) -> None:
        self._changes.suback_sent()

    async def unsubscribe(self, filters: list[bytes]) -> list[int]:
        return await self._changes.unsubscribe(filters)

    # ----------------------------------------------------------------------------- end

    def end(self, end: End, *, keeps: bool) -> None:
        """End the session, once. keeps: save it; False = delete the record, unless another
        connection owns it."""
        client, subscriber, record = self.client, self.subscriber, self.record
        client.state = ENDED
        if self.receipt is not None:
            self.receipt.connection_ended(has_subscriptions=bool(self.subscriptions))
        if self._authorizer is not None:
            self._authorizer.end()
        unsent_qos0_after = subscriber.sender.end()
        if client.parts.settings.max_delivery_attempts:
            self.window.count_attempt()
        if subscriber.member is not None:
            subscriber.member.end(for_good=record is None or not keeps)
        if record is None:
            unacknowledged = sum(not f.state & RECEIVED for f in self.window.inflights.values())
            client.metrics.drop(DropReason.SESSION_ENDED, unacknowledged)
        elif keeps:
            self._save(record, unsent_qos0_after)
        else:
            self.expiry_s = 0
            record.delete(end.cause(client.committer.clock.now_ms()), self._deleted)
        self._changes.end()

    def _deleted(self, lost: LostBacklog | None) -> None:
        self._changes.deleted()
        self.client.parts.losses.deleted(lost)

    def _save(self, record: Record, unsent_qos0_after: int | None) -> None:
        """Make the last write: the next connection reads again what this one did not send."""
        committer = self.client.committer
        if self.window.inflights:
            self.subscriber.rewind()
            self.window.mark_unsent()
        qos0_after = self.cursor.qos0_through
        if self.subscriber.saving:
            qos0_after = committer.last
        elif unsent_qos0_after is not None:
            qos0_after = unsent_qos0_after
            self.cursor.go_back(qos0_after)
        record.leave(committer.clock.now_ms(), expiry_s=self.expiry_s, qos0_after=qos0_after)
