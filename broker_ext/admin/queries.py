"""What a program can ask of its own broker from any thread: ``clients``, ``retained`` and ``kick``.

Each query copies a dictionary in one atomic step, and then reads only the copy. A query therefore
never waits for the event loop, and also works inside the loop. ``kick`` changes a session, so
another thread has to wait for the loop.
"""

import asyncio
from dataclasses import dataclass
from datetime import datetime

from broker_ext.admin.sessions import KICKED
from broker_ext.broker import Broker
from broker_ext.connections.connection import Connection
from broker_ext.wire import valid_filter
from storage.system.tasks import running_loop
from storage.system.timeline import utc
from storage.topics.filters import is_shared, is_wild, matches


@dataclass(frozen=True, slots=True)
class ConnectedClient:
    """A client that was connected when ``clients`` was called.

    user: the verified user name, or None for an anonymous client.
    address: the client's IP address and port, such as "192.0.2.7:50112".
    since: when the client connected, in UTC.
    is_persistent: whether the session outlives the connection.
    """

    user: str | None
    address: str
    since: datetime
    is_persistent: bool


def connected_clients(broker: Broker) -> dict[str, ConnectedClient]:
    """Return the clients by client id, without inline subscriptions and the broker's own bridges.

    Raises RuntimeError on a shard.
    """
    _check_not_shard(broker)
    date_of = broker.committer.timeline.date_of
    return {
        client_id.decode(): ConnectedClient(
            user=session.user.decode(errors="replace") or None,
            address=session.peer.peername,
            since=utc(date_of(session.peer.since_ms)),
            is_persistent=session.expiry_s != 0,
        )
        for client_id, session in broker.registry.owners.copy().items()
        # Another thread can see a session just before its CONNACK, which sets ``since_ms``.
        if isinstance(session.peer, Connection) and session.peer.since_ms
    }


def kick_client(broker: Broker, client_id: str) -> bool:
    """Disconnect a client as the admin API does, and return whether the client was connected.

    Raises TypeError, and RuntimeError on a shard.
    """
    check_text_argument("the client id", client_id)
    _check_not_shard(broker)

    def disconnect() -> bool:
        was_connecting = broker.registry.refuse_unanswered(client_id.encode())
        session = broker.registry.owners.get(client_id.encode())
        if session is None or not isinstance(session.peer, Connection):
            return was_connecting
        session.peer.finish(KICKED)
        return True

    async def disconnect_in_loop() -> bool:
        return disconnect()

    loop = broker.connection_set.loop
    if running_loop() is loop:
        return disconnect()
    return asyncio.run_coroutine_threadsafe(disconnect_in_loop(), loop).result()


def check_text_argument(name: str, value: object) -> None:
    """Raise TypeError unless an argument is a str."""
    if not isinstance(value, str):
        raise TypeError(f"{name} must be a str, not {type(value).__name__}")


def _check_not_shard(broker: Broker) -> None:
    if broker.shard is not None:
        raise RuntimeError("a shard knows only its own clients: ask the admin API for all sessions")


def retained_payloads(broker: Broker, topic_filter: str) -> dict[str, bytes]:
    """Return the payloads of the retained messages that match a filter, sorted by topic.

    Raises TypeError or ValueError for an invalid filter.
    """
    check_text_argument("the topic filter", topic_filter)
    wanted = topic_filter.encode()
    if not valid_filter(wanted) or is_shared(wanted):
        raise ValueError(f"{topic_filter!r} is not a valid topic filter for retained messages")
    retained = broker.retained
    candidates = list(retained.messages) if is_wild(wanted) else [wanted]
    topics = sorted(topic for topic in candidates if matches(wanted, topic))
    return {topic.decode(): message.payload for topic in topics if (message := retained.get(topic))}
