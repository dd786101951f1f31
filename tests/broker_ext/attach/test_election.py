"""The choice of the running process, through deploys, recycled workers, kills and restarts."""

import random
from collections import Counter
from dataclasses import replace
from itertools import count, groupby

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
        self.filters = None
        """Those of the handler's session."""
        self.changes = []
        """The processes whose election has changed the filters, except right after a restart."""
        self.is_first_election = True
        self._pids = count(1)

    def _join(self, process):
        self.attached.append(process)
        self.election.join(process, is_retired=process.pid in self.told)

    def load(self, version=None):
        """A process of any version begins, so this is also a rollback. It attaches later."""
        pid, version = next(self._pids), version or self.chance.choice(list(FILTERS))
        self.away.append(Applicant(pid, pid, frozenset(FILTERS[version]), version))

    def attach(self):
        if self.away:
            self._join(self.away.pop(self.chance.randrange(len(self.away))))

    def start(self, version=None):
        self.load(version)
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
        self.election.stored_filters, self.is_first_election = self.filters, True

    def is_outdated(self, process):
        return any(one.pid > process.pid and one.filters != process.filters for one in self.changes)

    def advance(self):
        before = self.election.running
        elected = self.election.elect(have_all_returned=self.have_all_returned)
        if elected is not None:
            assert before is None
            assert elected in self.attached
            assert elected.pid not in self.told
            assert self.have_all_returned or not elected.is_returning
            rivals = [one for one in self.election.standbys if one.filters == elected.filters]
            assert all(one.pid < elected.pid for one in rivals)
            if elected.filters != self.filters and not self.is_first_election:
                assert not self.is_outdated(elected), "old filters are back"
                self.changes.append(elected)
            self.filters, self.is_first_election = elected.filters, False
            self.reached["returning"] += elected.is_returning
        for process in self.election.retire():
            assert self.is_outdated(process)
            self.told.add(process.pid)
            self.reached["retired"] += 1
        if self.have_all_returned and self.election.running is None:
            assert all(map(self.is_outdated, self.attached)), "the handler is idle without need"

    def stop(self, process):
        self.attached.remove(process)
        self.election.withdraw(process)
        self.finish()
        self.advance()

    def recycle(self):
        """A server replaces a worker, as with gunicorn's --max-requests."""
        if self.attached:
            self.stop(process := self.chance.choice(self.attached))
            self.start(process.version)

    def keep_only(self, version):
        """The other versions are reported while they run, and stop in any order."""
        while others := [one for one in self.attached if one.version != version]:
            if self.election.running in others:
                assert self.election.waiting_version is not None
                self.reached["waiting"] += 1
            self.stop(self.chance.choice(others))
        assert (self.election.running.version, self.election.waiting_version) == (version, None)

    def roll_back(self):
        self.all_return()
        self.start()
        self.finish()
        self.advance()
        self.keep_only(self.attached[-1].version)


def test_no_order_of_events_brings_old_filters_back_or_defeats_a_rollback(seed):
    chance, reached = random.Random(seed), Counter()  # noqa: S311
    moves = (
        "load attach start start end recycle freeze finish finish all_return restart_broker "
        "roll_back"
    )
    for _ in range(400):
        machine = Machine(chance, reached)
        for move in chance.choices(moves.split(), k=40):
            getattr(machine, move)()
            machine.advance()
    assert min(reached[state] for state in ("returning", "retired", "waiting")) > 100


def test_either_server_can_remain_after_an_overlap_with_recycled_workers(seed):
    chance, reached = random.Random(seed), Counter()  # noqa: S311
    for _ in range(500):
        machine, workers = Machine(chance, reached), chance.randint(1, 3)
        versions = chance.sample(list(FILTERS), 2)
        for version in versions:
            for _ in range(workers):
                machine.start(version)
                machine.advance()
        filters = [machine.filters]
        for _ in range(chance.randrange(20)):
            if chance.random() < 0.15:
                machine.restart_broker()
                machine.all_return()
            else:
                machine.recycle()
            machine.advance()
            filters.append(machine.filters)
        if workers > 1:
            assert len(list(groupby(filters))) <= 2, "the filters have changed back"
        machine.keep_only(chance.choice(versions))
    assert min(reached[state] for state in ("returning", "retired", "waiting")) > 50
