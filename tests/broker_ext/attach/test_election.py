"""The choice of the running process, through deploys, kills, rollbacks and broker restarts."""

import random
from collections import Counter
from dataclasses import replace
from itertools import count

from broker_ext.attach.election import Applicant, Election

FILTERS = {"v1": {"s/#"}, "v1 fixed": {"s/#"}, "v2": {"s/#", "m/#"}, "v3": {"m/#"}}


class Machine:
    """Carries out the election's decisions, as the broker and the programs do, and checks them."""

    def __init__(self, chance, reached):
        self.chance, self.reached = chance, reached
        self.election, self.have_all_returned = Election(), False
        self.attached, self.away = [], []
        self.told = set()
        """The ids of the processes that know that they are retired."""
        self.history = []
        """The processes that have run the handler."""
        self._pids = count(1)

    def _join(self, process):
        self.attached.append(process)
        self.election.join(process, is_retired=process.pid in self.told)

    def load(self):
        """A process of any version begins, so this is also a rollback. It attaches later."""
        pid, version = next(self._pids), self.chance.choice(list(FILTERS))
        self.away.append(Applicant(pid, pid, frozenset(FILTERS[version]), version))

    def attach(self):
        if self.away:
            self._join(self.away.pop(self.chance.randrange(len(self.away))))

    def start(self):
        self.load()
        self._join(self.away.pop())

    def end(self):
        """A stop or a kill. The running process keeps the handler until ``finish``."""
        if not self.attached:
            return None
        process = self.attached.pop(self.chance.randrange(len(self.attached)))
        self.election.withdraw(process)
        return process

    def freeze(self):
        if process := self.end():
            self.away.append(replace(process, is_returning=True))

    def finish(self):
        if self.election.running not in self.attached:
            self.election.vacate()

    def all_return(self):
        while self.away:
            self.attach()
            self.advance()
        self.have_all_returned = True

    def restart_broker(self):
        self.all_return()  # nothing is stored, so a process that misses a whole run cannot know
        self.away = [replace(one, is_returning=True) for one in self.attached]
        self.election, self.attached, self.have_all_returned = Election(), [], False

    def is_outdated(self, process):
        return any(one.pid > process.pid and one.filters != process.filters for one in self.history)

    def advance(self):
        before = self.election.running
        elected = self.election.elect(have_all_returned=self.have_all_returned)
        if elected is not None:
            assert before is None
            assert elected in self.attached
            assert elected.pid not in self.told
            newest = max([elected, *self.history], key=lambda one: one.pid)
            assert elected.filters == newest.filters, "old filters are back"
            rivals = self.attached + (
                self.away if not self.have_all_returned and elected.is_returning else []
            )
            assert all(self.is_outdated(one) for one in rivals if one.pid > elected.pid)
            self.history.append(elected)
            self.reached["returning"] += elected.is_returning
        for process in self.election.retire():
            assert self.is_outdated(process)
            self.told.add(process.pid)
            self.reached["retired"] += 1
        if self.have_all_returned and self.election.running is None:
            assert all(map(self.is_outdated, self.attached)), "the handler is idle without need"

    def roll_back(self):
        """The newest process is reported while it waits, and follows the running process."""
        self.start()
        newest = self.attached[-1]
        self.advance()
        if (running := self.election.running) is not newest:
            assert (self.election.waiting_version is newest) == (newest.version != running.version)
            self.reached["waiting"] += 1
            self.attached = [one for one in self.attached if one is not running]
            self.election.withdraw(running)
            self.finish()
            self.advance()
        assert (self.election.running, self.election.waiting_version) == (newest, None)


def test_no_order_of_events_brings_old_filters_back_or_defeats_a_rollback(seed):
    chance, reached = random.Random(seed), Counter()  # noqa: S311
    moves = "load attach start end end freeze finish finish all_return restart_broker roll_back"
    for _ in range(400):
        machine = Machine(chance, reached)
        for move in chance.choices(moves.split(), k=40):
            getattr(machine, move)()
            machine.advance()
    assert min(reached[state] for state in ("returning", "retired", "waiting")) > 100
