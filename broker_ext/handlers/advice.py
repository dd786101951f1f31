"""Words the commands that end a report of a handler's dead letters."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from broker_ext.handlers.dead_letters import BURST_MS, DeadLetterWatch
from broker_ext.handlers.incidents import Incident, IncidentSearch, LetterSummary, earliest
from broker_ext.history.program_gaps import replay_command
from broker_ext.inline.client import InlineClient
from broker_ext.inline.retries import queue_of
from broker_ext.metrics.events import text_of
from broker_ext.system.command_lines import command
from storage.api.outbox import Message
from storage.system.timeline import iso_date

SEARCHING: Final = "The broker is reading the dead letters, and `problems` will name the repair."


def show_command(message_id: int) -> str:
    """Return the command that prints a retry or a dead letter."""
    return command("outbox", "show", str(message_id))


def quoted_topic(topic: bytes) -> str:
    """Quote a topic, so that no part of the topic looks like a command."""
    return repr(text_of(topic)).replace("`", r"\x60")


class RepairAdvice:
    """The advice for one handler. Call ``look`` after each look of the ``DeadLetterWatch``."""

    def __init__(self, client: InlineClient, watch: DeadLetterWatch) -> None:
        registry = client.sessions.registry
        self._client = client
        self._watch = watch
        self._committer = registry.committer
        self._gaps = registry.losses.program_gaps
        self._retained_ms = round(registry.parts.settings.retain_for_s * 1000)
        self._queue = queue_of(client.client_id)
        self._begin_search()

    def _begin_search(self) -> None:
        was_replayed = partial(self._gaps.was_replayed, self._client.client_id)
        # Older dead letters are neither reported nor replayable.
        since_ms = max(self._committer.clock.now_ms() - BURST_MS - self._retained_ms, 0)
        self._search = IncidentSearch(self._committer.store.outbox, was_replayed, since_ms)
        self._replayed = self._gaps.replayed_ranges(self._client.client_id)

    async def look(self, topics: Mapping[bytes, int]) -> None:
        """Read the dead letters, if there is a report. Raises StoreError.

        topics: the result of ``RejectedTopics.listed``.
        """
        watch = self._watch
        if not (watch.burst or watch.unintended or topics or self._client.suspect_filters):
            return
        if self._search.is_complete and await self._has_seen_repair(topics):
            self._begin_search()
        await self._search.read(self._queue)

    async def _has_seen_repair(self, topics: Mapping[bytes, int]) -> bool:
        """Return whether dead letters that the advice names were replayed, reissued or deleted."""
        if self._client.replay is not None and self._client.replay.is_running:
            return False
        if self._replayed != self._gaps.replayed_ranges(self._client.client_id):
            return True
        named = [self._search.unintended, self._main_of(self.with_dead_letters(topics))]
        if self._watch.burst and (burst := self._search.burst_with(self._watch.burst)):
            named += [burst, burst.main_topic]
        for incident in filter(None, named):
            if not await self._watch.is_dead(incident.last.id):
                return True
        return False

    def _main_of(self, topics: Sequence[bytes]) -> Incident | None:
        incidents = filter(None, map(self._search.topics.get, topics))
        return max(incidents, key=lambda one: one.count, default=None)

    def with_dead_letters(self, topics: Mapping[bytes, int]) -> list[bytes]:
        """Return the listed topics, except those whose counted dead letters were deleted."""
        if not self._search.is_complete:
            return list(topics)
        return [
            topic
            for topic, since_ms in topics.items()
            if (incident := self._search.topics.get(topic)) and incident.last.ended_ms >= since_ms
        ]

    # ------------------------------------------------------------------------------ the texts

    def for_burst(self, first: Message) -> str:
        """Return the advice for the burst that has this dead letter."""
        if not self._search.is_complete:
            return SEARCHING
        if (burst := self._search.burst_with(first)) is None:  # most of the burst was replayed
            letter, last = LetterSummary.of(first), LetterSummary.of(self._watch.burst_end or first)
            burst = Incident(letter, last, letter.arrived_ms)
        if (main := burst.main_topic) is None:
            return self._repair_or_drop([burst], burst, has_one_topic=False)
        advice = self._repair_or_drop([burst], main, has_one_topic=True)
        return f"The main topic is {quoted_topic(main.last.topic)}. {advice}"

    def for_topics(self, topics: Sequence[bytes]) -> str:
        """Return the advice for a result of ``with_dead_letters``."""
        if not self._search.is_complete or (main := self._main_of(topics)) is None:
            return SEARCHING
        incidents = [self._search.topics[one] for one in topics]
        return self._repair_or_drop(incidents, main, has_one_topic=True)

    def for_unintended(self) -> str:
        """Return the advice for the dead letters that the program has not rejected itself."""
        if not self._search.is_complete:
            return SEARCHING
        incident = self._search.unintended
        return "" if incident is None else self._repair([incident])

    def _repair(self, incidents: Sequence[Incident]) -> str:
        reissue = command("outbox", "reissue", "--all", text_of(self._queue), "--matching")
        reissue += ", which also sends the old answers"
        since_ms = earliest(*(one.since_ms for one in incidents))
        age_ms = self._committer.clock.now_ms() - max(one.last.ended_ms for one in incidents)
        if not (self._gaps.can_replay and since_ms) or age_ms > self._retained_ms:
            return f"When the cause is repaired, run {reissue}."
        # Without --partial, a replay from the history's oldest message would be refused.
        replay = replay_command(self._client.client_id, self._date(since_ms), "--partial")
        return (
            f"When the cause is repaired, run {replay}. Only for what a replay lacks, such as "
            f"QoS 0, use {reissue}."
        )

    def _repair_or_drop(
        self, incidents: Sequence[Incident], bad: Incident, *, has_one_topic: bool
    ) -> str:
        since, until = self._date(bad.first.ended_ms), self._date(bad.last.ended_ms)
        words = ["outbox", "drop", str(bad.last.id), "--since", since]
        drop = command(*words) if has_one_topic else command(*words, "--all-topics")
        topics = quoted_topic(bad.last.topic) if has_one_topic else "all topics"
        return (
            f"{show_command(bad.last.id)} prints a dead letter and its reason. "
            f"{self._repair(incidents)} If that dead letter has a bad payload instead, "
            "correct the devices. Then "
            f"{drop} deletes the handler's dead letters of {topics} with that reason, "
            f"from that time to {until}. If a bad release ran in that period, recover its messages "
            "first, because good messages can have the same reason."
        )

    def _date(self, time_ms: int) -> str:
        return iso_date(self._committer.timeline.date_of(time_ms))
