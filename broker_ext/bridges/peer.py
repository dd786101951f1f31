"""Presents the remote broker to the bridge's session as if it were a connected client."""

from broker_ext.bridges.connection import BridgeConnection
from broker_ext.bridges.sending import BridgeSender
from broker_ext.connections.close_reasons import LOST
from broker_ext.sessions.connect import Registry
from broker_ext.sessions.local_peer import LocalPeer
from broker_ext.sessions.peer import CloseReason
from broker_ext.sessions.session import Session
from broker_ext.wire import Connect, Reason, ReasonString
from storage.api import NO_NOTICE, Entry


class BridgePeer(LocalPeer):
    """Implements ``sessions.peer.Peer``. A bridge is not subject to this broker's ACL.

    connection: None if the session is opened only to change its record, and claims nothing.
    receive_maximum: how many messages may be in flight to the remote broker.
    sender: writes the outbound messages. None until the link is set up.
    refused: why the session could not be opened, or "" if nothing failed.
    """

    version = 4
    """Always MQTT 3.1.1, so that the session delays an inbound message instead of refusing it."""
    packet_bytes_max = 0
    """No limit here. The sender checks the size after mapping the topic to its remote name."""

    def __init__(
        self, registry: Registry, connection: BridgeConnection | None, receive_maximum: int
    ) -> None:
        self.session: Session | None = None
        self.ended: CloseReason | None = None
        self.receive_maximum = receive_maximum
        self.since_ms = 0
        self.sender: BridgeSender | None = None
        self.refused = ""
        self._registry = registry
        self._connection = connection
        if connection is not None:
            # During a large inbound message, acknowledgements may be stuck behind that message. A
            # disconnect then counts against the inbound message, not as a delivery attempt.
            connection.on_end = lambda: self.finish(
                LOST._replace(is_attempt=not connection.is_downloading)
            )

    # ------------------------------------------------------------------ opening the session

    def refuse(self, reason: Reason, text: bytes = b"") -> None:
        self.refused = f"its session cannot be opened: {text.decode() or reason.text}"
        self.finish(LOST)

    def accept(
        self, connect: Connect, *, session_present: bool, reason_string: ReasonString
    ) -> None:
        """Clear the opened session's notice. The broker has already recorded any reset."""
        del connect, session_present, reason_string
        assert self.session is not None
        assert self.session.record is not None
        self.since_ms = self._registry.committer.clock.now_ms()
        self.session.connack_watch = None
        self.session.record.notify(NO_NOTICE)
        if self._connection is None:
            self.session.subscriber.cursor.pause()

    # ------------------------------------------------------------------------------ writing

    @property
    def congested(self) -> bool:
        """Whether the session must stop handing over messages."""
        sender, connection = self.sender, self._connection
        return sender is None or connection is None or connection.is_congested or sender.is_full

    @property
    def awaiting(self) -> bool:
        """Whether an acknowledgement waits for a commit."""
        return self._connection is not None and bool(self._connection.channel.uncommitted)

    def write(self, data: bytes) -> None:
        if self._connection is not None:
            self._connection.channel.write(data)

    def acknowledge(self, data: bytes, *, stored: bool) -> None:
        if self._connection is not None:
            self._connection.channel.acknowledge(data, stored)

    def publish(
        self,
        entry: Entry,
        qos: int,
        packet_id: int,
        *,
        dup: bool,
        retain: bool,
        identifiers: bytes = b"",
    ) -> None:
        del identifiers  # the bridge's subscriptions have none
        assert self.sender is not None, "without a sender the peer is congested"
        self.sender.publish(entry, qos, packet_id, dup=dup, retain=retain)

    def finish(self, close_reason: CloseReason) -> None:
        """Save the session, and close the connection."""
        if self.ended is not None:
            return
        self.ended = close_reason
        if self.sender is not None:
            self.sender.close()
        if self.session is not None:
            self._registry.leave(self.session, close_reason)
        if self._connection is not None:
            why = (
                close_reason.reason_string.text.decode()
                or f"its session has ended: {close_reason.kind}"
            )
            self._connection.abort(self.refused or why)
