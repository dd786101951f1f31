"""Records which host has run a handler, and when.

Whoever has the attach token may get a handler. The broker cannot know which host is meant, so it
only shows what has happened. An operator can then replay the messages that a wrong host has had.
"""

import logging
from collections import deque
from dataclasses import replace
from typing import Final

from broker_ext.attach.broker_side.election import Applicant
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S
from broker_ext.broker import Broker
from broker_ext.handlers.status import HostTurn
from broker_ext.wire.home import INLINE
from storage.system.timeline import iso_second

log = logging.getLogger("amqtt_durable.program")

TURNS_MAX: Final = 50


class HandlerTurns:
    """The log lines, events and turns of one handler. Call ``begin`` and ``end`` alternately.

    kept: the newest turn is first. Successive processes of one host and address share a turn, so a
        server that keeps replacing its workers displaces no other host. An absence ends a turn.
    """

    def __init__(self, broker: Broker, name: str) -> None:
        self.kept: deque[HostTurn] = deque(maxlen=TURNS_MAX)
        self._broker = broker
        self._name = name

    def remember(self, turns: list[HostTurn]) -> None:
        """Add the turns of the broker's earlier runs."""
        for turn in turns[: TURNS_MAX - len(self.kept)]:  # a kill leaves the last turn open
            self.kept.append(replace(turn, until_ms=turn.until_ms or self._broker.opened.seen_ms))

    def begin(self, process: Applicant, why: str) -> HostTurn:
        """Note that a process runs the handler. Returns the turn, whose calls the caller notes."""
        kept, now_ms = self.kept, self._broker.clock.now_ms()
        is_recent = kept and now_ms - kept[0].until_ms < DEPLOY_S * 1000
        if not is_recent or (kept[0].host, kept[0].address) != (process.host, process.address):
            kept.appendleft(HostTurn(process.host, process.address, now_ms))
        kept[0].until_ms = 0
        text = "process %s runs the handler %r%s, with version %s: %s"
        log.info(text, process.name, self._name, process.origin, process.label, why)
        self._add_event("handler_taken", process, why=why)
        return kept[0]

    def end(self, process: Applicant, why: str) -> None:
        """Note that the process has left the handler."""
        turn, date_of = self.kept[0], self._broker.committer.timeline.date_of
        turn.until_ms = self._broker.clock.now_ms()
        times = {"since_ms": turn.since_ms, "oldest_ms": turn.oldest_ms}
        self._add_event("handler_left", process, why=why, **times)
        if process.host:
            log.info(
                "process %s has left the handler %r%s; that host has had the handler since %s, %s",
                process.name,
                self._name,
                process.origin,
                iso_second(date_of(turn.since_ms)),
                f"and its oldest message arrived at {iso_second(date_of(turn.oldest_ms))}"
                if turn.oldest_ms
                else "without a message",
            )

    def filter_ended(self, topic_filter: str, process: Applicant) -> None:
        """Note that the handler's session has lost a filter, while a process runs the handler."""
        log.warning(
            "the filter %r of the handler %r has ended: process %s%s runs the handler without that "
            "filter, and no other process names it",
            topic_filter,
            self._name,
            process.name,
            process.origin,
        )
        self._add_event("filter_ended", process, filter=topic_filter)

    def _add_event(self, kind: str, process: Applicant, **details: object) -> None:
        about = {"handler": self._name, "name": process.name, "host": process.host}
        names = INLINE + self._name.encode(), b""
        self._broker.events.record(
            kind, names, process.address, 0, {**about, "handler_version": process.label, **details}
        )
