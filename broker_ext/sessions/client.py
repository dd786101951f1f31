"""What the parts of a session share: who the client is, its connection, and the session's state."""

import logging
from enum import Enum
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_ext.config.settings import Settings
from broker_ext.delivery.queue_limit import QueueLimit
from broker_ext.events.outcomes import DeliveryOutcomes
from broker_ext.events.presence import Presence
from broker_ext.history.cursor_moves import CursorMoves
from broker_ext.history.losses import Losses
from broker_ext.history.record import Record
from broker_ext.history.resume import Finding, Verdict
from broker_ext.history.subscription import History
from broker_ext.metrics.problems import ClientProblems
from broker_ext.routing.router import Router
from broker_ext.sessions.fingerprints import Fingerprints
from broker_ext.sessions.peer import FENCED, CloseReason, ConnectRequest, reset_by
from storage.api import LossReason, is_client_or_handler
from storage.api.epochs import MessageIds
from storage.api.errors import ResumeHistoryUnavailable

if TYPE_CHECKING:
    from broker_ext.sessions.groups import Groups
    from broker_ext.sessions.home_shard import HomeShard

log = logging.getLogger("amqtt_durable.session")


class SessionState(Enum):
    """The life of a session on one connection. It only moves forward."""

    CONNECTING = "connecting"
    """The record is acquired and CONNACK is not sent yet, so nothing else is sent either."""
    ONLINE = "online"
    ENDED = "ended"
    """The session has made its last write: nothing is delivered or saved any more (P7)."""


# Every delivery uses these, and a global is faster than an enum's attribute.
ONLINE: Final = SessionState.ONLINE
ENDED: Final = SessionState.ENDED


class BrokerParts(NamedTuple):
    """The parts of a broker that its sessions use.

    presence: publishes the events of connections. None if the option ``events`` is off.
    shard: the broker's shard, or None without shards.
    """

    router: Router
    groups: Groups
    settings: Settings
    history: History
    ids: MessageIds
    losses: Losses
    outcomes: DeliveryOutcomes
    problems: ClientProblems
    queue_limit: QueueLimit
    cursor_moves: CursorMoves
    fingerprints: Fingerprints
    presence: Presence | None = None
    shard: HomeShard | None = None


class Client:
    """One client on one connection.

    id: the client id.
    user, login: as in ``ConnectRequest``.
    peer: the connection.
    record: the session's record in the store, or None for a transient session.
    """

    __slots__ = (
        "committer",
        "id",
        "login",
        "metrics",
        "outcomes",
        "parts",
        "peer",
        "record",
        "router",
        "state",
        "user",
    )

    def __init__(self, parts: BrokerParts, request: ConnectRequest, *, durable: bool) -> None:
        self.parts = parts
        self.router = parts.router
        self.committer = parts.router.committer
        self.metrics = parts.router.metrics
        self.outcomes = parts.outcomes
        self.peer = request.connection
        self.id = request.packet.client_id
        self.user = request.user
        self.login = request.login
        self.state = SessionState.CONNECTING
        self.record = Record(self.committer, self.metrics, request.incarnation) if durable else None

    @property
    def is_bridge(self) -> bool:
        """Whether the peer is the remote broker of a two-way bridge."""
        return not is_client_or_handler(self.id)

    def note_full_queue(self) -> None:
        """Tell ``problems`` that a message was dropped, because the client's queue is full."""
        if not self.is_bridge:
            self.parts.problems.queue_full(self.id, self.committer.clock.now_ms())

    def close(self, close_reason: CloseReason) -> None:
        """Close the connection, which ends the session."""
        if self.state is not ENDED:
            self.peer.finish(close_reason)

    def fenced(self, error: BaseException) -> None:
        """Close the connection: a write was refused, so another connection owns the record."""
        if self.state is not ENDED:
            log.warning("session %r: %s; closing the connection", self.id, error)
            self.peer.finish(FENCED)

    def reset(self, error: ResumeHistoryUnavailable) -> None:
        """Delete the session and close the connection, because a needed message is lost (410)."""
        if self.state is not ENDED:
            finding = Finding(Verdict.RESET, LossReason.HISTORY_UNAVAILABLE, error)
            self.peer.finish(reset_by(finding))
            self.parts.losses.reset(self.id, finding)
