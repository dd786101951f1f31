"""Tells the log, ``problems`` and ``health`` of the commands that only an operator can help."""

import logging
from typing import Final

from broker_ext.commands.reasons import CommandReason, why_waiting
from broker_ext.commands.record import CommandRecord
from broker_ext.metrics.log_limits import LoggedSubjects
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problem_texts import quoted
from broker_ext.metrics.problems import TOPIC_BYTES_MAX, ClientProblems
from broker_ext.system.command_lines import command
from storage.system.clock import Clock

log = logging.getLogger("amqtt_durable")

TOPIC_COMMANDS_MAX: Final = 5000
"""The most unsent commands of a topic. A newer message sends or drops them all without a pause."""


class BlockedCommands:
    """The reports of one broker. A problem ends by itself, unless it is noted again.

    A missing subscription is only logged, because each sleeping clean session has none.
    """

    def __init__(self, problems: ClientProblems, clock: Clock) -> None:
        self._problems = problems
        self._clock = clock
        self._logged = LoggedSubjects(clock.monotonic, period_s=3600)

    def log(self, one: CommandRecord, obstacle: CommandReason) -> None:
        """Log an obstacle, once an hour for each device."""
        if self._logged.may_log(obstacle, one.device):
            text = "the command %r on %s for the client id %r waits, because %s (logged hourly)"
            log.warning(text, one.id, _topic_of(one), one.device.decode(), why_waiting(obstacle))

    def denied(self, one: CommandRecord, *, is_new: bool) -> None:
        """Note that a device may not receive a command."""
        why = why_waiting(CommandReason.FORBIDDEN)
        self._note(one, f"A command on {_topic_of(one)} is denied, because {why}", is_new=is_new)

    def full(self, one: CommandRecord, *, is_new: bool) -> None:
        """Note that the topic of a command takes no further commands."""
        recall = command("commands", "--recall-all", one.device.decode())
        text = (
            f"New commands on {_topic_of(one)} are refused, because a topic can have at most "
            f"{TOPIC_COMMANDS_MAX:,} unsent commands. Check the client id and the topic. "
            f"{recall} recalls the device's commands."
        )
        self._note(one, text, is_new=is_new)

    def solved(self, device: bytes) -> None:
        """End the problem of a device at once."""
        self._problems.clear(ProblemKind.COMMANDS_BLOCKED, device)

    def _note(self, one: CommandRecord, text: str, *, is_new: bool) -> None:
        now_ms = self._clock.now_ms()
        self._problems.note(ProblemKind.COMMANDS_BLOCKED, one.device, text, now_ms, is_new=is_new)


def _topic_of(one: CommandRecord) -> str:
    return quoted(one.topic[:TOPIC_BYTES_MAX])
