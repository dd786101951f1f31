"""Events of clients and of the store. Each is logged, and kept in memory for the admin API.

A message is not an event.

Neither one client nor unauthenticated connections can evict the events of all others: the newest
    OF_ONE_MAX are kept of each client, and of all refusals together. Nor can a client fill the log:
    beyond LINES_MAX events in a minute, one in LINES_MAX is logged.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from itertools import takewhile
from typing import Any, Final, NamedTuple

from broker_ext.metrics.problems import ClientProblems
from storage.system.clock import Clock

EVENTS_MAX: Final = 10_000
OF_ONE_MAX: Final = 500
LINES_MAX: Final = 100
MINUTE_MS: Final = 60_000
UNAUTHENTICATED_TEXT_MAX: Final = 200
"""Characters that are kept of the names that a refused client gave: they may have 65,535 each."""

LEVELS: Final = {
    "connected": logging.INFO,
    "disconnected": logging.INFO,
    "refused": logging.INFO,
    "expired": logging.INFO,
    "forgotten": logging.INFO,
    "unchecked": logging.WARNING,
    "reset": logging.WARNING,
    "skipped": logging.WARNING,
    "capped": logging.WARNING,
    "denied": logging.WARNING,
    "allowed": logging.INFO,
    "assigned": logging.INFO,
    "will_recovered": logging.INFO,
    "handshake_failed": logging.INFO,
    "reloaded": logging.INFO,
    "reload_failed": logging.ERROR,
    "sink_paused": logging.WARNING,
    "sink_resumed": logging.INFO,
    "bridge_connected": logging.INFO,
    "bridge_disconnected": logging.WARNING,
    "bridge_session_lost": logging.WARNING,
    "owner": logging.INFO,
    "node_came": logging.INFO,
    "node_left": logging.WARNING,
    "node_unfit": logging.WARNING,
    # the store logs these itself
    "store_stopped": logging.NOTSET,
    "store_writes": logging.NOTSET,
}
"""The log level of each kind of event."""
UNAUTHENTICATED: Final = frozenset({"refused", "handshake_failed"})
"""Kinds that anybody who reaches a listener can cause. They are limited by kind, not by client."""

log = logging.getLogger("amqtt_durable.events")
unauthenticated_log = logging.getLogger("amqtt_durable.strangers")


def text_of(name: bytes) -> str:
    """Decode a client id, user or topic. Bytes that are not UTF-8 are escaped."""
    return name.decode("utf-8", "backslashreplace")


class Event(NamedTuple):
    """Something that happened to a client or to the broker.

    number: Events count from 1 since the start.
    address: The address of the connection, or "" if the event concerns none.
    version: The MQTT protocol level of the connection, or 0.
    about: The details, which depend on the kind.
    """

    number: int
    at_ms: int
    kind: str
    client_id: str
    user: str
    address: str
    version: int
    about: dict[str, Any]

    def __str__(self) -> str:
        """Return the log line. Names are quoted, so that it stays one line."""
        _, _, line, client_id, user, address, version, about = self
        if client_id:
            line += f" client={client_id!r}"
        if user:
            line += f" user={user!r}"
        if address:
            line += f" address={address!r}"
        if version:
            line += f" version={version}"
        for name, value in about.items():
            line += f" {name}={value!r}"
        return line


class LineWriter(logging.Handler):
    """A handler that can write a line without a log record, which costs more than the rest of an
    event. It is asked to only while no other handler or filter would see the record."""

    def write_event(self, logger: str, level: int, event: Event, wall_ms: int) -> bool:
        """Write what the record would become. Returns False if that takes a record."""
        raise NotImplementedError


def _only_writer(logger: logging.Logger) -> LineWriter | None:
    """Return the root's handler, if it is a LineWriter and nothing else sees a logger's records."""
    if logger.filters:
        return None
    while logger.parent is not None:
        if logger.handlers or not logger.propagate:
            return None
        logger = logger.parent
    writer = logger.handlers[0] if len(logger.handlers) == 1 else None
    if isinstance(writer, LineWriter) and not (writer.filters or writer.level):
        return writer
    return None


class Events:
    """The newest events of one broker.

    problems: What the events say about clients that do not work.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.problems = ClientProblems(UNAUTHENTICATED_TEXT_MAX)
        self._kept: OrderedDict[int, Event] = OrderedDict()
        self._by_source: dict[str, list[int]] = {}
        """The numbers of the kept events, by source: a client id, or NUL and a kind."""
        self._last = 0
        self._added: asyncio.Event | None = None

    def add(
        self,
        kind: str,
        client_id: bytes = b"",
        *,
        user: bytes = b"",
        address: str = "",
        version: int = 0,
        **about: object,
    ) -> None:
        """Record and log an event."""
        self.record(kind, (client_id, user), address, version, about)

    def record(
        self,
        kind: str,
        names: tuple[bytes, bytes],
        address: str,
        version: int,
        about: dict[str, object],
    ) -> None:
        """As ``add``, without the cost of keywords. names: the client id and the user."""
        number = self._last = self._last + 1
        client, name, logger = text_of(names[0]), text_of(names[1]) if names[1] else "", log
        if kind in UNAUTHENTICATED:
            client, name, logger = (
                client[:UNAUTHENTICATED_TEXT_MAX],
                name[:UNAUTHENTICATED_TEXT_MAX],
                unauthenticated_log,
            )
        fields = number, self._clock.now_ms(), kind, client, name, address, version, about
        event = tuple.__new__(Event, fields)  # a named tuple's own __new__ is a Python function
        numbers = self._keep(event)
        floods = len(numbers) > LINES_MAX and self._floods(event, numbers)
        level = logging.DEBUG if floods else LEVELS[kind]
        if logger.isEnabledFor(level):
            self._log(logger, level, event)
        self.problems.observe(event)
        if self._added is not None:
            self._added.set()
            self._added = None

    def _log(self, logger: logging.Logger, level: int, event: Event) -> None:
        writer = _only_writer(logger)
        if writer and writer.write_event(logger.name, level, event, self._clock.wall_ms()):
            return
        # Logger.log would walk the stack for the caller, twice per reconnect.
        record = logger.makeRecord(logger.name, level, __name__, 0, str(event), (), None)
        record.event = event
        logger.handle(record)

    def _keep(self, event: Event) -> list[int]:
        """Keep an event, and return the numbers of all kept events of its source."""
        self._kept[event.number] = event
        source = _source(event)
        numbers = self._by_source.get(source)
        if numbers is None:
            numbers = self._by_source[source] = []
        numbers.append(event.number)
        if len(numbers) > OF_ONE_MAX:
            del self._kept[numbers.pop(0)]
        elif len(self._kept) > EVENTS_MAX:
            oldest = self._kept.popitem(last=False)[1]
            source = _source(oldest)
            del self._by_source[source][0]
            if not self._by_source[source]:
                del self._by_source[source]
        return numbers

    def _floods(self, event: Event, numbers: list[int]) -> bool:
        """Return whether an event is one too many for the log.

        numbers: The numbers of the kept events of the same source, more than LINES_MAX.
        """
        if event.number % LINES_MAX == 0:
            return False
        return event.at_ms - self._kept[numbers[-LINES_MAX - 1]].at_ms < MINUTE_MS

    def after(self, number: int = 0, client_id: str = "", kind: str = "") -> list[Event]:
        """Return the events after a number, oldest first.

        client_id: Only this client's events are returned; "" means those of all.
        kind: Only events of this kind are returned; "" means every kind.
        """
        if number > self._last:  # it is of an earlier process
            number = 0
        newest = takewhile(lambda event: event.number > number, reversed(self._kept.values()))
        found = [
            event
            for event in newest
            if client_id in ("", event.client_id) and kind in ("", event.kind)
        ]
        return found[::-1]

    def last_address(self, client_id: str) -> str:
        """Return the address of a client's last connection, or "" if no kept event has it."""
        newest_first = (self._kept[n] for n in reversed(self._by_source.get(client_id, ())))
        return next((event.address for event in newest_first if event.address), "")

    async def next(self) -> None:
        """Wait for the next event."""
        if self._added is None:
            self._added = asyncio.Event()
        await self._added.wait()


def _source(event: Event) -> str:
    is_clients = event.client_id and event.kind not in UNAUTHENTICATED
    return event.client_id if is_clients else f"\0{event.kind}"
