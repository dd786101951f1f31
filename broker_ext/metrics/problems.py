"""Why a client does not work: patterns in its events, and deliveries that it does not acknowledge.

Rule 1. Problems are in memory, and a restart forgets them.
Rule 2. Each kind has its own table of CLIENTS_MAX clients, which forgets the least recent one. So
        unauthenticated connections, which cause only refusals, evict no other kind.
Rule 3. A problem is *current* for RECENT_MS after it last occurred. A refusal and a missing session
        expiry also describe their client after that, until it connects without them.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from broker_ext.metrics.events import Event

log = logging.getLogger("amqtt_durable.events")

CLIENTS_MAX: Final = 10_000
RECENT_MS: Final = 15 * 60_000
SHORT_CONNECTION_S: Final = 60.0
"""A takeover counts if the connection was younger. A device that lost its network takes over its
own connection too, but seldom so soon."""
TAKEOVERS_MIN: Final = 5
"""So many takeovers in a row are a problem."""
UNACKNOWLEDGED_MS: Final = 60_000
"""A delivery that is in flight for so long is a problem."""


class ProblemKind(StrEnum):
    """The kinds of problems, in the order of listing."""

    LOCKED_OUT = "locked_out"
    """The client is offline, and its last CONNECT was refused."""
    TAKEOVERS = "takeovers"
    """Connections with this client id keep taking over from each other."""
    NO_ACKS = "no_acks"
    """The client is online, and does not acknowledge its oldest in-flight message."""
    NO_EXPIRY = "no_expiry"
    """The client uses MQTT 5 with Clean Start 0, but without a Session Expiry Interval."""
    REFUSED = "refused"
    """The client is online, and another CONNECT with its client id was refused."""


@dataclass(slots=True)
class Streak:
    """Events of one client in a row.

    since_ms: When the first event occurred.
    last: The newest event.
    times: The number of events.
    earlier_address: The address in the event before the newest, or "" if there is none.
    """

    since_ms: int
    last: Event
    times: int = 1
    earlier_address: str = ""


@dataclass(frozen=True, slots=True)
class Unacknowledged:
    """The oldest in-flight message of an online client.

    client_id: The client that has to acknowledge the message.
    delivery: A value that changes when another message becomes the oldest.
    in_flight: The number of messages that were sent to the client and are not acknowledged.
    """

    client_id: str
    delivery: tuple[int, int]
    in_flight: int


@dataclass(frozen=True, slots=True)
class ClientProblem:
    """One problem of one client.

    times: The number of refusals, takeovers or connects; for NO_ACKS, of in-flight messages.
    since_ms: When the problem began.
    last_ms: When the problem last occurred.
    text: What is wrong, in a sentence or two.
    """

    client_id: str
    kind: ProblemKind
    times: int
    since_ms: int
    last_ms: int
    text: str


class _Streaks(OrderedDict[str, Streak]):
    """The streaks of one kind by client id, the least recent first."""

    def extend(self, event: Event) -> None:
        """Add an event to its client's streak, or begin one."""
        streak = self.get(event.client_id)
        if streak is None:
            self[event.client_id] = Streak(event.at_ms, event)
            if len(self) > CLIENTS_MAX:
                self.popitem(last=False)
            return
        streak.earlier_address, streak.last = streak.last.address, event
        streak.times += 1
        self.move_to_end(event.client_id)


class ClientProblems:
    """The problems of all clients of a broker.

    refused_id_max: The event of a refusal has only so many characters of the client id.
    """

    def __init__(self, refused_id_max: int) -> None:
        self._refused_id_max = refused_id_max
        self._refusals = _Streaks()
        self._takeovers = _Streaks()
        self._no_expiry = _Streaks()
        self._unacknowledged: dict[str, tuple[Unacknowledged, int]] = {}
        """The oldest in-flight message of each client, and when it was first seen."""
        self._is_no_expiry_logged = False

    def observe(self, event: Event) -> None:
        """Take note of an event."""
        if event.kind == "connected":
            self._connected(event)
        elif event.kind == "disconnected":
            self._disconnected(event)
        elif event.kind == "refused":
            self._refusals.extend(event)
        elif event.kind == "forgotten":
            self._refusals.pop(event.client_id[: self._refused_id_max], None)
            self._takeovers.pop(event.client_id, None)
            self._no_expiry.pop(event.client_id, None)

    def _connected(self, event: Event) -> None:
        self._refusals.pop(event.client_id[: self._refused_id_max], None)
        if "no_expiry" not in event.about:
            self._no_expiry.pop(event.client_id, None)
            return
        self._no_expiry.extend(event)
        if not self._is_no_expiry_logged:
            self._is_no_expiry_logged = True
            log.warning(
                "client %r connects with MQTT 5 and Clean Start 0, but sets no Session Expiry "
                "Interval: its session ends with the connection, and nothing is queued for it; "
                "this is logged once, `amqtt-durable problems` lists all such clients",
                event.client_id,
            )

    def _disconnected(self, event: Event) -> None:
        # Refusals while the client was online were of another client with its id.
        self._refusals.pop(event.client_id[: self._refused_id_max], None)
        if (no_expiry := self._no_expiry.get(event.client_id)) is not None:
            no_expiry.last = event
        about = event.about
        if about.get("reason") != "taken over" or about["seconds"] >= SHORT_CONNECTION_S:
            return
        streak = self._takeovers.get(event.client_id)
        if streak is not None:
            # A streak that is a problem already outlasts a pause in the clients' reconnects.
            pause_ms = RECENT_MS if streak.times >= TAKEOVERS_MIN else SHORT_CONNECTION_S * 1000
            if event.at_ms - streak.last.at_ms >= pause_ms:
                del self._takeovers[event.client_id]
        self._takeovers.extend(event)

    def sample_deliveries(self, oldest: Iterable[Unacknowledged], now_ms: int) -> None:
        """Take note of the oldest in-flight message of every online client that has one."""
        before, self._unacknowledged = self._unacknowledged, {}
        for message in oldest:
            seen, since_ms = before.get(message.client_id, (message, now_ms))
            is_same = seen.delivery == message.delivery
            self._unacknowledged[message.client_id] = message, since_ms if is_same else now_ms

    def of(self, client_id: str, now_ms: int, *, is_online: bool) -> list[ClientProblem]:
        """Return the problems of one client, current or not (rule 3)."""
        found = []
        if (streak := self._refusals.get(client_id[: self._refused_id_max])) is not None:
            found.append(_refused(streak, is_online=is_online))
        streak = self._takeovers.get(client_id)
        if streak is not None and streak.times >= TAKEOVERS_MIN and _is_recent(streak, now_ms):
            found.append(_taken_over(streak))
        if is_online and client_id in self._unacknowledged:
            message, since_ms = self._unacknowledged[client_id]
            if now_ms - since_ms >= UNACKNOWLEDGED_MS:
                found.append(_not_acknowledged(message, since_ms, now_ms))
        if (streak := self._no_expiry.get(client_id)) is not None:
            found.append(_without_expiry(streak))
        return found

    def current(
        self, now_ms: int, online: Container[bytes]
    ) -> Iterator[tuple[ProblemKind, int, str]]:
        """Yield the kind, the ``times`` and the client id of each current problem.

        online: The client ids of the online clients.
        """
        for client_id, streak in self._refusals.items():
            if _is_recent(streak, now_ms):
                is_online = client_id.encode() in online
                kind = ProblemKind.REFUSED if is_online else ProblemKind.LOCKED_OUT
                yield kind, streak.times, client_id
        for client_id, streak in self._takeovers.items():
            if streak.times >= TAKEOVERS_MIN and _is_recent(streak, now_ms):
                yield ProblemKind.TAKEOVERS, streak.times, client_id
        for client_id, (message, since_ms) in self._unacknowledged.items():
            if now_ms - since_ms >= UNACKNOWLEDGED_MS and client_id.encode() in online:
                yield ProblemKind.NO_ACKS, message.in_flight, client_id
        for client_id, streak in self._no_expiry.items():
            if _is_recent(streak, now_ms) or client_id.encode() in online:
                yield ProblemKind.NO_EXPIRY, streak.times, client_id


def _is_recent(streak: Streak, now_ms: int) -> bool:
    return now_ms - streak.last.at_ms < RECENT_MS


def _problem(kind: ProblemKind, streak: Streak, text: str) -> ClientProblem:
    last = streak.last
    return ClientProblem(last.client_id, kind, streak.times, streak.since_ms, last.at_ms, text)


def _refused(streak: Streak, *, is_online: bool) -> ClientProblem:
    last = streak.last
    logins = "1 login" if streak.times == 1 else f"{streak.times:,} logins"
    user = f"as user {last.user}" if last.user else "without a user name"
    details = f"{last.about.get('why')}. The last came from {last.address or 'a proxy'} {user}."
    if is_online:
        text = f"{logins} of another client with this id refused: {details}"
        return _problem(ProblemKind.REFUSED, streak, text)
    return _problem(ProblemKind.LOCKED_OUT, streak, f"{logins} refused: {details}")


def _taken_over(streak: Streak) -> ClientProblem:
    addresses = streak.earlier_address, streak.last.address
    hosts = " and ".join(sorted({address.rpartition(":")[0] for address in addresses} - {""}))
    text = (
        f"{streak.times:,} takeovers in quick succession{hosts and f', from {hosts}'}. "
        "Two clients may be using this client id."
    )
    return _problem(ProblemKind.TAKEOVERS, streak, text)


def _not_acknowledged(message: Unacknowledged, since_ms: int, now_ms: int) -> ClientProblem:
    text = (
        f"The oldest of {message.in_flight:,} in-flight messages"
        if message.in_flight > 1
        else "An in-flight message"
    )
    text += f" has not been acknowledged for {(now_ms - since_ms) // 60_000:,} min."
    kind = ProblemKind.NO_ACKS
    return ClientProblem(message.client_id, kind, message.in_flight, since_ms, now_ms, text)


def _without_expiry(streak: Streak) -> ClientProblem:
    text = (
        "MQTT 5 with Clean Start 0, but no Session Expiry Interval: the session ends with the "
        "connection, and nothing is queued. Set the interval in the client."
    )
    return _problem(ProblemKind.NO_EXPIRY, streak, text)
