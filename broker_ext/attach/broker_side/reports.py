"""Reports an absent or crashing program, and processes of different versions."""

import logging
from collections.abc import Iterable
from math import inf
from typing import Final

from broker_ext.attach.broker_side.election import Applicant, Election
from broker_ext.attach.broker_side.handover import AttachedHandler
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S, is_covered
from broker_ext.inline.failures import Failures
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problem_kinds import ProblemKind
from broker_ext.metrics.problems import ClientProblems
from broker_ext.metrics.restarts import note_crash
from broker_ext.system.command_lines import command
from storage.system.clock import Clock
from storage.system.timeline import iso_second

log = logging.getLogger("amqtt_durable.program")

NO_LOGINS: Final = (
    "No attached program has a login function, so clients cannot log in. The program may be "
    "stopped, frozen or cut off. Start it, or read in its log why it cannot attach."
)
NO_PLUGIN: Final = (
    "A program with a login function cannot attach, and clients are admitted without that "
    "function. Add broker_ext.AttachedLogin to the broker's plugins, and restart the broker."
)
PROCESSES_NAMED: Final = 4
_LOGINS: Final = (ProblemKind.PROGRAM_ABSENT, b"")


class ProgramReports:
    """Keeps the problems of attached programs up to date. Call ``look`` each second."""

    def __init__(self, failures: Failures, clock: Clock) -> None:
        self._failures = failures
        self._clock = clock
        self._since_s: dict[tuple[ProblemKind, bytes], float] = {}
        """When each current condition began, by its kind and its client id."""
        self._listed: set[tuple[ProblemKind, bytes]] = set()
        self._refusal = -inf, ""
        """When a program was last refused, and why."""

    def program_refused(self, text: str) -> None:
        """Report a refusal at once, and for as long as a program keeps trying."""
        self._refusal = self._clock.monotonic(), text

    def look(self, handlers: Iterable[AttachedHandler], *, lacks_logins: bool) -> None:
        """List the conditions that last, and clear those that have ended."""
        texts = {_LOGINS: NO_LOGINS} if lacks_logins else {}
        for handler in handlers:
            election = handler.election
            if election.running is None:
                texts[ProblemKind.PROGRAM_ABSENT, handler.client_id] = _absent_text(handler)
            elif (standby := election.waiting_version) is not None:
                text = _versions_text(election, standby, self._clock)
                texts[ProblemKind.OLD_VERSION, handler.client_id] = text
        now_s = self._clock.monotonic()
        self._since_s = {key: self._since_s.get(key, now_s) for key in texts}
        due = {key for key, since_s in self._since_s.items() if now_s - since_s >= DEPLOY_S}
        refused_s, refusal = self._refusal
        if now_s - refused_s < DEPLOY_S:
            texts[_LOGINS] = refusal
            due.add(_LOGINS)
        for key in self._listed - due:
            self._failures.clear(*key)
        for key in sorted(due):
            self._failures.note(*key, texts[key], is_new=False)
            if key not in self._listed:
                log.warning("%s: %s", text_of(key[1]) or "attached programs", texts[key])
        self._listed = due


class ProgramCrashes:
    """Counts the crashes of the processes that run each handler, by the handler's client id."""

    def __init__(self, problems: ClientProblems, clock: Clock) -> None:
        self._problems = problems
        self._clock = clock
        self._crashes_ms: dict[bytes, list[int]] = {}

    def crashed(self, client_id: bytes, attached_ms: int) -> None:
        """Count a crash, unless the process was already attached at the last crash.

        One kill of a server ends all its workers, each of which gets the handler for a moment.
        """
        earlier_ms, now_ms = self._crashes_ms.get(client_id, []), self._clock.now_ms()
        if not earlier_ms or attached_ms > earlier_ms[-1]:
            self._crashes_ms[client_id] = note_crash(self._problems, client_id, earlier_ms, now_ms)

    def forget(self, client_id: bytes) -> None:
        """Clear the count and the report, as after a normal stop."""
        self._crashes_ms.pop(client_id, None)
        self._problems.clear(ProblemKind.CRASHES, client_id)


def _absent_text(handler: AttachedHandler) -> str:
    return (
        "No attached process runs the handler, and its messages stay queued. "
        "The program may be stopped, frozen or cut off. Start the program, or read in its log why "
        "it cannot attach. If the handler was renamed or removed, run the function under the old "
        "name too until the backlog is empty. Only then "
        f"run {command('forget', text_of(handler.client_id))}."
    )


def _versions_text(election: Election, standby: Applicant, clock: Clock) -> str:
    """A later start does not mean newer code, so only the operator knows which version is right."""
    running = election.last
    text = (
        f"Processes have different versions of the handler. {_process(running, clock)} runs "
        f"the handler, because {election.why}. {_process(standby, clock)} is a standby. "
        f"If version {running.label} is a leftover, stop {_all_of(election, running)}. "
        f"If you do not want version {standby.label}, stop {_all_of(election, standby)}."
    )
    kept = {name for name in election.kept if not is_covered(name, running.filters)}
    subscribed = election.filters.current
    if added := sorted(name for name in standby.filters if not is_covered(name, subscribed)):
        text += f" No message of the filters {added} is queued until the standby runs the handler."
    for one in election.standbys:
        if filters := sorted(name for name in kept if is_covered(name, one.filters)):
            kept.difference_update(filters)
            text += (
                f" The filters {filters} are kept for process {one.name}, and their messages wait "
                f"as dead letters. If you want those messages, stop version {running.label}: "
                "they then return by themselves. If not, stop every process with "
                f"those filters, which end {DEPLOY_S:g} seconds later."
            )
    return text


def _all_of(election: Election, applicant: Applicant) -> str:
    """Name the processes that have the version of an applicant."""
    others = (one for one in election.standbys if one is not applicant)
    names = [applicant.name, *(one.name for one in others if one.version == applicant.version)]
    more = f" and {len(names) - PROCESSES_NAMED} more" if len(names) > PROCESSES_NAMED else ""
    noun = "processes" if len(names) > 1 else "process"
    return f"{noun} {', '.join(names[:PROCESSES_NAMED])}{more}"


def _process(applicant: Applicant, clock: Clock) -> str:
    age_ms = round((clock.monotonic() - applicant.started_s) * 1000)
    started = iso_second(clock.wall_ms() - age_ms)
    return f"Process {applicant.name} (version {applicant.label}, started {started})"
