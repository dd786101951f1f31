"""Judges a sink's withheld messages again after an edit, and lists the rest in ``problems``."""

import logging
from collections.abc import Mapping
from typing import Final
from zlib import crc32

from broker_ext.config.sinks import SinkSettings
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problems import ClientProblems
from broker_ext.outbox.letter_counts import LetterCount, LetterCounts
from broker_ext.sinks.withholding import AccountTopics, Withholding, is_withheld, requeue_wanted
from broker_ext.system.command_lines import command
from storage.api.errors import StoreError
from storage.api.outbox import Message
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable.sinks")

NAMED_MAX: Final = 3
"""How many topics and how many filters the problem names."""
NAME_CHARACTERS_MAX: Final = 80


class WithheldReport:
    """Keeps the problem WITHHELD of one sink current. Call ``look`` each second."""

    def __init__(
        self,
        settings: SinkSettings,
        withholding: Withholding,
        committer: Committer,
        problems: ClientProblems,
    ) -> None:
        self.letters = 0
        self._settings = settings
        self._withholding = withholding
        self._committer = committer
        self._problems = problems
        self._counts = LetterCounts(committer, settings.name.encode(), self._part_of)
        self._examples: dict[bytes, bytes] = {}
        """A topic of each part of the count."""
        self._judged = AccountTopics()
        self._is_logged = False

    def _part_of(self, letter: Message) -> bytes | None:
        """Count by one byte of a topic's hash, because clients can make any number of topics."""
        if not is_withheld(letter):
            return None
        topic = letter.message.topic if letter.message else b""
        part = bytes([crc32(topic) % 256])
        self._examples[part] = topic
        return part

    async def judge_again(self) -> None:
        """Queue what a new account or filter asks for, once after each change."""
        name, topics = self._settings.name, self._withholding.topics
        if topics == self._judged:
            return
        try:
            count = await requeue_wanted(self._committer, name, topics)
        except StoreError:  # the committer logs it, and the next look tries again
            return
        if count:
            log.info(
                "sink %r queues %d withheld message(s) again, because its present account has had "
                "a filter for their topics",
                name,
                count,
            )
        self._judged = topics

    async def look(self) -> None:
        """Count the withheld messages, and update the problem. Raises StoreError."""
        name, withholding = self._settings.name, self._withholding
        if withholding.topics.filters is None:
            return
        await self.judge_again()  # a reload can bring back a former account
        counts = await self._counts.look()
        self.letters = sum(one.letters for one in counts.values())
        withholding.has_letters = self.letters > 0
        problem_id = f"$sink/{name}".encode()
        if not (self.letters or withholding.is_blocked):
            self._problems.clear(ProblemKind.WITHHELD, problem_id)
            self._is_logged = False
            return
        text, now_ms = self._text(counts), self._committer.clock.now_ms()
        self._problems.note(ProblemKind.WITHHELD, problem_id, text, now_ms, is_new=False)
        if not self._is_logged:
            self._is_logged = True
            log.warning(
                "sink %r withholds messages, because its present account at %s has had no filter "
                "for their topics; `amqtt-durable problems` says how to send or delete them",
                name,
                self._settings.destination,
            )

    def _text(self, counts: Mapping[bytes, LetterCount]) -> str:
        name, where = self._settings.name, self._settings.destination
        why = (
            f"the sink's present account at {where} has had no filter for their topics: they were "
            "queued for another address or other credentials."
        )
        if not self.letters:
            return (
                f"Some messages have to be withheld, because {why} The sink is paused, because its "
                "dead letters have no room for them. Reissue or delete other dead letters, or "
                "raise max_dead_letters and max_dead_bytes."
            )
        commonest = sorted(counts, key=counts.__getitem__, reverse=True)
        topics = _named([text_of(self._examples[part]) for part in commonest])
        text = (
            f"{self.letters:,} message(s) are withheld as dead letters, because {why} "
            f"Their topics include {topics}, but the sink has the filters "
            f"{_named(list(self._settings.filters))}. "
            "To deliver them to the former account, restore the sink's former address, credentials "
            "and filters, and restart: they are then sent without a command. "
            f"{command('outbox', 'dead-letters', '--withheld', '--queue', name)} lists them. "
            f"If the present account at {where} may have them, send them there with "
            f"{command('outbox', 'reissue', '--withheld', name)}. "
            f"Otherwise delete them with {command('outbox', 'drop', '--withheld', name)}."
        )
        if self._withholding.is_blocked:
            text += (
                " The sink is paused until then, because its dead letters are near their limit. "
                "More messages may be withheld afterwards."
            )
        return text


def _named(names: list[str]) -> str:
    """Quote the first names. A backtick is escaped, so that no topic can pass for a command."""
    shown = ", ".join(repr(one[:NAME_CHARACTERS_MAX]) for one in names[:NAMED_MAX])
    return shown.replace("`", r"\x60") + (" and others" if len(names) > NAMED_MAX else "")
