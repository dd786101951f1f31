"""When a publisher is read, and how much, so that its messages fit into memory and the store (P12).

Rule 1. While the store is crowded, only small messages enter the open batch at once. Other messages
        wait in the inbox for their turn. So a batch exceeds its limit by about one packet.
Rule 2. A client that has added to a crowded store is not read until its next turn. Clients that
        store nothing are still served while a disk hangs (P11). When the store stalls, paused
        clients are read once more, because their QoS 0 messages are then no longer stored.
Rule 3. Large incomplete packets and inboxes count for a common budget (``connections.uploads``).
Rule 4. While the store is crowded or that budget is used up, sockets are read in short pieces.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_ext.connections.channel import Pause
from broker_ext.connections.ends import UPLOAD_STALLED
from broker_ext.connections.inbox import Inbox, storable_bytes
from broker_ext.connections.reading import LONG_READ_BYTES, SHORT_READ_BYTES
from broker_ext.sessions.session import Session
from broker_ext.wire import Packet, Publish
from storage.commit.committer import Priority

if TYPE_CHECKING:
    from broker_ext.connections.connection import Connection

log = logging.getLogger("amqtt_durable.connection")

SMALL_BYTES: Final = 1 << 10
"""Messages of one read are small if they take no more memory than this together."""


class Backpressure:
    """The flow control of what one client sends. Implements ``uploads.Uploader``.

    has_pinged: the client has sent a PINGREQ on this connection.
    is_uploading: the connection counts for the budget of uploads.
    paused_at_qos0: the last pause began at a message for which the client expects no answer.
    """

    __slots__ = (
        "_committer",
        "_connection",
        "_session",
        "_uploads",
        "has_pinged",
        "is_uploading",
        "paused_at_qos0",
    )

    def __init__(self, connection: Connection, session: Session) -> None:
        self.has_pinged = False
        self.is_uploading = False
        self.paused_at_qos0 = False
        self._connection = connection
        self._session = session
        self._committer = connection.registry.committer
        self._uploads = connection.connection_set.uploads

    def read_bytes(self) -> int:
        """Return how much the next read of the socket may take."""
        uploads = self._uploads
        if not (uploads.is_full or self._committer.is_crowded):
            return LONG_READ_BYTES
        if uploads.is_full and not uploads.has_reservation(self):
            return SHORT_READ_BYTES
        return max(self._connection.decoder.missing_bytes, SHORT_READ_BYTES)

    # --------------------------------------------------------------------------------- the store

    @property
    def _owes_acks(self) -> bool:
        return self._session.subscriber.window.sent > 0

    def must_queue(self, packets: list[Packet]) -> bool:
        """Return whether packets have to go into the inbox, to wait for the store."""
        return self._needs_turn(storable_bytes(packets, self._stores_qos0))

    def _stores_qos0(self, packet: Publish) -> bool:
        if packet.qos:
            return False
        router = self._session.publisher.router
        # an empty topic stands for a Topic Alias that is not resolved yet
        return not packet.topic or router.stores_qos0(packet.topic, self._session.client_id)

    def _needs_turn(self, size: int) -> bool:
        return size > SMALL_BYTES and self._committer.must_wait(owes_acks=self._owes_acks)

    async def wait_for_turn(self, inbox: Inbox, packet: Publish) -> None:
        """Wait until the store has room for the messages of an inbox, or the connection ends.

        packet: the first of these messages. It does not wait unless it will be stored.
        """
        if inbox.turn is not None or not self._needs_turn(inbox.bytes):
            return
        committer = self._committer
        must_be_stored = packet.retain or self._session.publisher.needs_space(packet)
        if not (must_be_stored or self._stores_qos0(packet)):
            return
        inbox.turn = asyncio.Event()
        committer.when_has_capacity(
            inbox.turn.set,
            size=self._expected_bytes(inbox.bytes),
            owes_acks=self._owes_acks,
            or_stalls=not must_be_stored,
        )
        await inbox.turn.wait()
        if not (must_be_stored or committer.takes_qos0):
            inbox.turn = None  # a stall is no turn for the messages behind this message

    def pause_for_store(self, added_bytes: int) -> None:
        """Stop reading if the client has just added bytes to a store that has no room for more."""
        channel, owes_acks = self._connection.channel, self._owes_acks
        if added_bytes <= 0 or Pause.STORE in channel.paused:
            return
        priority = Priority.SMALL if added_bytes <= SMALL_BYTES else Priority.BULK
        if self._committer.must_wait(priority, owes_acks=owes_acks):
            self._pause(Pause.STORE)
            resume, size = partial(channel.resume, Pause.STORE), self._expected_bytes(added_bytes)
            self._committer.when_has_capacity(
                resume, priority, size, owes_acks=owes_acks, or_stalls=True
            )

    def _expected_bytes(self, size: int) -> int:
        """Estimate what the client writes in its turn. An incomplete packet shows that it has more
        to send than the ``size`` bytes that were read."""
        return max(size, LONG_READ_BYTES) if self._connection.decoder.pending_bytes else size

    def _pause(self, reason: Pause) -> None:
        connection = self._connection
        if not connection.channel.paused:
            connection.timer.restart_keep_alive()  # the timer answers the pings that are not read
            self.paused_at_qos0 = not self._expects_answer()
        connection.channel.pause(reason)

    def _expects_answer(self) -> bool:
        """Return whether the client expects an answer to the last message that was read."""
        connection = self._connection
        if (qos := connection.decoder.incomplete_qos) is not None:
            return qos > 0
        inbox = connection.inbound.inbox if connection.inbound else None
        if inbox is None or not inbox.packets:
            return connection.awaiting
        return next((one.qos > 0 for one in reversed(inbox.packets) if type(one) is Publish), True)

    # ------------------------------------------------------------------------------------ memory

    def count_buffered(self, inbox: Inbox | None, *, has_handled: bool) -> None:
        """Count what the connection buffers, and stop reading if it may buffer no more.

        has_handled: whole packets were handled since the last call, which ends their reservation.
        """
        connection, uploads = self._connection, self._uploads
        if connection.ended is not None:
            return
        if has_handled:
            self.release()
        size = connection.decoder.pending_bytes + (inbox.bytes if inbox else 0)
        self.is_uploading = uploads.count(self, size)
        lacks_memory = self.is_uploading and uploads.is_full
        if inbox is not None:
            waits_for_store = size >= SHORT_READ_BYTES and self._needs_turn(size)
            # on a nearly full disk the acknowledgements behind the messages have to free space
            waits_for_store = waits_for_store and not self._committer.is_nearly_full
            if inbox.is_full or lacks_memory or waits_for_store:
                self._pause(Pause.INBOX)
        elif lacks_memory and not uploads.has_reservation(self):
            self._pause(Pause.UPLOAD)
            uploads.reserve(self, connection.decoder.missing_bytes)

    def release(self) -> None:
        """Give back the connection's part of the budget of uploads."""
        if self.is_uploading:
            self.is_uploading = False
            self._uploads.forget(self)

    @property
    def is_delayed(self) -> bool:
        """Whether the client waits for the broker."""
        inbound = self._connection.inbound
        return bool(self._connection.channel.paused or (inbound and inbound.inbox))

    def resume_upload(self) -> None:
        """Read again, because the rest of the packet is reserved."""
        self._connection.channel.resume(Pause.UPLOAD)

    def abort_upload(self) -> None:
        """End the connection, because other clients need the memory of its stalled upload."""
        log.warning(
            "client %r is disconnected: its upload has stalled, and other uploads wait for memory",
            self._session.client_id,
        )
        self._connection.finish(UPLOAD_STALLED)
