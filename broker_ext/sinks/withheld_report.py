"""Lists a sink's withheld messages in ``problems``, from the stored dead letters."""

import logging

from broker_ext.config.sinks import SinkSettings
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problems import ClientProblems
from broker_ext.outbox.letter_counts import LetterCount, LetterCounts
from broker_ext.sinks.withholding import Withholding, is_withheld
from broker_ext.system.commands import command
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable.sinks")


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
        self._clock = committer.clock
        self._problems = problems
        self._counts = LetterCounts(
            committer, settings.name.encode(), lambda one: b"" if is_withheld(one) else None
        )
        self._is_logged = False

    async def look(self) -> None:
        """Count the withheld messages, and update the problem. Raises StoreError."""
        name, withholding = self._settings.name, self._withholding
        if withholding.topics.filters is None:
            return
        self.letters = (await self._counts.look()).get(b"", LetterCount()).letters
        withholding.has_letters = self.letters > 0
        problem_id = f"$sink/{name}".encode()
        if not (self.letters or withholding.is_blocked):
            self._problems.clear(ProblemKind.WITHHELD, problem_id)
            self._is_logged = False
            return
        now_ms = self._clock.now_ms()
        self._problems.note(ProblemKind.WITHHELD, problem_id, self._text(), now_ms, is_new=False)
        if not self._is_logged:
            self._is_logged = True
            log.warning(
                "sink %r withholds messages, because its present account at %s has had no filter "
                "for their topics; `amqtt-durable problems` says how to send or delete them",
                name,
                self._settings.destination,
            )

    def _text(self) -> str:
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
        text = (
            f"{self.letters:,} message(s) are withheld as dead letters, because {why} "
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
