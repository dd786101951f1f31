"""Chooses the process that runs a handler. This module does no I/O, and reads no clock.

The broker cannot tell a canary from a deploy, or a leftover from a rollback. So the choice is a
guess, no process is barred, and a wrong guess must lose no message (``kept_filters``).

1. The version with the most processes gets the handler. In a tie, the handler stays with its
   version, the *owner*. A running process of the owner yields only to a version that has had the
   handler, and has outnumbered the owner for DEPLOY_S.
2. A single process of another version only *stands in* for its first DEPLOY_S, so a restarted owner
   takes the handler back.
3. A process that has only failed for DEPLOY_S passes the handler on within its version, to another
   host first. That time doubles while nobody does better.

After a restart of the broker, the processes return in any order. So a returning process is elected
only when the others have had the time to return too.
"""

from collections import Counter
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Final, NamedTuple

from broker_ext.attach.broker_side.kept_filters import DEPLOY_S, KeptFilters
from broker_ext.handlers.status import process_name

PATIENCE_S_MAX: Final = 480.0
"""How long a failing process keeps the handler at most, if a standby has its version."""
VERSIONS_MAX: Final = 100
"""How many of the versions that have had a handler are remembered."""
VERSION_SHOWN: Final = 7
"""How many characters of a version operators see."""


@dataclass(frozen=True, slots=True, eq=False)
class Applicant:
    """The offer of one process to run a handler.

    started_s: when the process started its program, by the machine's monotonic clock.
    version: differs if the handler's declaration or code differs.
    is_returning: the process has been attached before.
    host: the name of the process's machine, or "" on the control socket.
    run_id: is random, and the same on each connection of a process that has not been frozen.
    address: the IP address of a process on another host, and those of its proxies.
    """

    pid: int
    started_s: float
    filters: frozenset[str]
    version: str
    is_returning: bool = False
    host: str = ""
    run_id: str = ""
    address: str = ""

    @property
    def origin(self) -> str:
        """Ends a log line about a process on another host."""
        return f" from {self.address}" if self.address else ""

    @property
    def name(self) -> str:
        """Tells processes apart in logs and reports."""
        return process_name(self.pid, self.host)

    @property
    def label(self) -> str:
        """Tells versions apart in logs and reports."""
        return self.version[:VERSION_SHOWN]


class ElectionMemory(NamedTuple):
    """What an election needs after a restart of the broker.

    owner: the version that keeps the handler in a tie.
    version, host, run_id: those of the applicant that was elected last.
    versions, filters: those that the handler has had, the least recent first.
    """

    owner: str
    version: str
    host: str
    run_id: str
    versions: list[str]
    filters: list[str]


class Election:
    """The applicants for one handler.

    Call ``must_yield`` and ``elect`` each second, and after each change.

    running: the applicant that has the handler, also while the handler stops.
    last: the applicant that was elected last, which may have gone.
    attached: the applicants that have not withdrawn.
    """

    def __init__(self) -> None:
        self.running: Applicant | None = None
        self.last = Applicant(0, 0.0, frozenset(), "")
        self.attached: list[Applicant] = []
        self.filters = KeptFilters()
        self._counted_s = 0.0
        self._have_all_returned = False
        self._owner = ""
        self._versions: list[str] = []
        """Those that have had the handler, the least recent first."""
        self._fresh: set[Applicant] = set()
        """Those that look like a deploy, and go before standbys. They have started while nobody
        had the handler, or have followed a process of their host within DEPLOY_S of their start."""
        self._outnumbered_s = inf
        """Since when another version has a better claim than the owner."""
        self._streak = False, 0.0
        """Whether the running process fails, and since when that is so."""
        self._failed_s: dict[str | Applicant, float] = {}
        """When each applicant, and each host, has last yielded in the present outage."""
        self._patience_s = DEPLOY_S
        self._failed: Applicant | None = None
        """The applicant that has just yielded, because its calls have failed."""
        self._relieved: Applicant | None = None
        """The same, once the running applicant has followed it."""

    @property
    def memory(self) -> ElectionMemory:
        """What the next run of the broker has to pass to ``remember``."""
        last = self.last.version, self.last.host, self.last.run_id
        return ElectionMemory(self._owner, *last, list(self._versions), self.filters.had)

    def remember(self, memory: ElectionMemory) -> None:
        """Continue the election of the broker's last run. A process may be running already."""
        self.filters.remember(memory.filters)
        self._owner = memory.owner
        self._versions = list(dict.fromkeys((*memory.versions, *self._versions)))
        self.last = self.running or Applicant(
            0, 0.0, frozenset(), memory.version, host=memory.host, run_id=memory.run_id
        )

    def join(self, applicant: Applicant) -> None:
        """Add an applicant."""
        if not (applicant.is_returning or self.running in self.attached):
            self._fresh.add(applicant)
        self.attached.append(applicant)

    def withdraw(self, applicant: Applicant) -> None:
        """Note that a process stops or has died. A running applicant stays until ``vacate``."""
        self.attached = [one for one in self.attached if one is not applicant]
        self._fresh.discard(applicant)
        self._failed_s.pop(applicant, None)

    def vacate(self) -> None:
        """Note that the handler of the running applicant has stopped."""
        self.running = None

    def elect(self, now_s: float, *, have_all_returned: bool) -> Applicant | None:
        """Return the applicant that has to begin running the handler, if there is a change."""
        # While nobody runs the handler, no process has had the chance to end a filter.
        passed_s, self._counted_s = now_s - self._counted_s if self.running else 0.0, now_s
        named = {name for one in self.attached for name in one.filters}
        self.filters.count_down(passed_s, self.last.filters, named)
        self._have_all_returned = have_all_returned
        if self.running:
            return None
        first = max(self._entitled(now_s), key=self._rank, default=None)
        if first is None or (first.is_returning and not have_all_returned):
            return None
        is_deployed = first.host == self.last.host and now_s - first.started_s < DEPLOY_S
        self._fresh = {first} if is_deployed else self._fresh & {first}
        self.running = self.last = first
        self._owner = self._owner or first.version
        others = [one for one in self._versions if one != first.version]
        self._versions = [*others, first.version][-VERSIONS_MAX:]
        self._streak = False, now_s
        self._relieved, self._failed = self._failed, None
        self.filters.begin(first.filters)
        return first

    def must_yield(self, now_s: float, *, is_failing: bool) -> str:
        """Return why the running process has to stop the handler and become a standby, or ""."""
        running = self.running
        if running is None or running not in self.attached:
            return ""
        entitled = self._entitled(now_s)
        if running not in entitled:
            rival = entitled[0]
            if len(entitled) > self._sizes[running.version]:
                return f"version {rival.label} has more processes"
            return f"it has only stood in, and version {rival.label} has attached"
        if is_failing != self._streak[0]:
            self._streak = is_failing, now_s
        lasted_s = now_s - self._streak[1]
        if not is_failing and lasted_s >= DEPLOY_S:
            self._failed_s, self._patience_s = {}, DEPLOY_S
        if not is_failing or lasted_s < self._patience_s or len(entitled) < 2:
            return ""
        self._failed_s[running] = self._failed_s[running.host] = now_s
        self._patience_s = min(2 * self._patience_s, PATIENCE_S_MAX)
        self._failed = running
        return f"its calls have failed for {lasted_s:.0f} s"

    @property
    def _sizes(self) -> Counter[str]:
        return Counter(one.version for one in self.attached)

    def _claim(self, sizes: Counter[str], one: Applicant) -> tuple[int, bool, bool, float]:
        goes_first = one in self._fresh or (one.is_returning and one.run_id == self.last.run_id)
        return sizes[one.version], one.version == self._owner, goes_first, one.started_s

    def _entitled(self, now_s: float) -> list[Applicant]:
        """Return the applicants of the version that should run, which may become the owner."""
        sizes = self._sizes
        # A process that has only lost its connection, or its broker, still counts as running.
        is_held = self.last.version == self._owner and any(
            one.run_id == self.last.run_id for one in self.attached
        )
        rivals = [one for one in self.attached if not is_held or one.version in self._versions]
        best = max(rivals, key=partial(self._claim, sizes)).version if rivals else self._owner
        self._outnumbered_s = min(self._outnumbered_s, now_s)
        is_due = best == self._owner or now_s - self._outnumbered_s >= DEPLOY_S
        if is_due or (sizes[best] > 1 and not is_held and self._have_all_returned):
            self._owner, self._outnumbered_s = best, inf
        elif is_held:
            best = self._owner
        return [one for one in self.attached if one.version == best]

    def _rank(self, one: Applicant) -> tuple[float, float, bool, bool, float]:
        """On the handler's host, the newest process stays longest. Elsewhere, it may be a stray."""
        is_near = one.host == self.last.host
        return (
            -self._failed_s.get(one.host, -inf),
            -self._failed_s.get(one, -inf),
            one.run_id == self.last.run_id,
            is_near,
            one.started_s if is_near or one.version != self.last.version else -one.started_s,
        )

    @property
    def kept(self) -> set[str]:
        """The filters that stay subscribed, although the last process does not name them."""
        return self.filters.current - self.last.filters

    def is_home(self, applicant: Applicant) -> bool:
        """Return whether an applicant has the version and the host that have the handler."""
        return (applicant.version, applicant.host) == (self.last.version, self.last.host)

    @property
    def standbys(self) -> list[Applicant]:
        """The other applicants, in about the order in which they would follow."""
        sizes = Counter(one.version for one in self.attached if one is not self.running)

        def order(one: Applicant) -> tuple[object, ...]:
            return sizes[one.version], one.version == self._owner, self._rank(one)

        return sorted((one for one in self.attached if one is not self.running), key=order)[::-1]

    @property
    def waiting_version(self) -> Applicant | None:
        """The first standby whose version differs from that of the running process."""
        if self.running is None:
            return None
        return next((one for one in self.standbys if one.version != self.running.version), None)

    @property
    def why(self) -> str:
        """Why the running process has the handler, as a clause, or "" without such a process."""
        if (running := self.running) is None:
            return ""
        why = self._why_version(running)
        if self._relieved is not None and self._relieved.version == running.version:
            why += f", and the calls of process {self._relieved.name} have failed"
        return why

    def _why_version(self, running: Applicant) -> str:
        sizes = self._sizes
        if (rival := self.waiting_version) is None:
            return "no other version is attached"
        if self._owner and running.version != self._owner:
            return f"it stands in for version {self._owner[:VERSION_SHOWN]}"
        if sizes[running.version] > sizes[rival.version]:
            return "its version has the most processes"
        if sizes[running.version] == sizes[rival.version]:
            return f"version {rival.label} has as many processes, and a tie changes nothing"
        if rival.version in self._versions:
            return f"version {rival.label} has had more processes for less than {DEPLOY_S:g} s"
        return f"version {rival.label} has never had the handler, and displaces no running process"
