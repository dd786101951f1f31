"""The choice of the running process, through deploys, canaries, outages and restarts."""

import random
from collections import Counter
from dataclasses import replace
from itertools import count

import pytest

from broker_ext.attach.broker_side import election, kept_filters
from broker_ext.attach.broker_side.election import Applicant, Election
from broker_ext.attach.broker_side.kept_filters import DEPLOY_S

FILTERS = {
    "v1": {"s/#"},
    "v1 fixed": {"s/#"},
    "v2": {"s/#", "m/+"},
    "v3": {"m/+"},
    "narrow": {"s/1"},
    "wide": {"#"},
}


class Machine:
    """Carries out an election's decisions, as the broker does.

    elected: each applicant that has got the handler.
    failing: the hosts without a database.
    """

    def __init__(self):
        self.election, self.now_s, self.elected, self.failing = Election(), 0, [], set()
        self.have_all_returned = True
        self._pids = count(1)

    @property
    def running(self):
        return self.election.running

    def advance(self):
        is_failing = self.running and self.running.host in self.failing
        yields = self.election.must_yield(self.now_s, is_failing=bool(is_failing))
        if yields or self.running not in self.election.attached:
            self.election.vacate()
        if elected := self.election.elect(self.now_s, have_all_returned=self.have_all_returned):
            self.elected.append(elected)

    def start(self, version, host=""):
        pid, filters = next(self._pids), frozenset(FILTERS.get(version, [version]))
        self.election.join(one := Applicant(pid, pid, filters, version, host=host, run_id=str(pid)))
        self.advance()
        return one

    def stop(self, process):
        self.election.withdraw(process)
        self.advance()

    def wait(self, seconds):
        for _ in range(int(seconds)):
            self.now_s += 1
            self.advance()

    def restart_broker(self, order=reversed):
        before, self.election, self.have_all_returned = self.election, Election(), False
        if self.elected:
            self.election.remember(before.memory)
        self.election.filters.begin(before.filters.current)  # those of the stored session
        for one in order(before.attached):
            self.election.join(replace(one, is_returning=True))
            self.advance()
            assert self.running is None
        self.have_all_returned = True
        self.advance()


@pytest.fixture
def machine():
    return Machine()


def test_a_canary_does_not_get_the_handler_when_one_worker_ends(machine):
    first, second = machine.start("v1"), machine.start("v1")
    machine.start("narrow")
    assert machine.election.why == "its version has the most processes"
    machine.stop(first)
    machine.wait(100)
    assert machine.elected == [first, second]
    assert "a tie changes nothing" in machine.election.why


def test_a_rolling_deploy_changes_the_version_once(machine):
    old = [machine.start("v1") for _ in range(4)]
    for _ in range(4):
        machine.start("v2")
        machine.stop(old.pop(0))
        machine.wait(5)
    versions = [one.version for one in machine.elected]
    assert (versions, machine.election.why) == (sorted(versions), "no other version is attached")
    assert versions.count("v2") == 1


@pytest.mark.parametrize(("absent_s", "runs"), [(DEPLOY_S - 1, "v1"), (DEPLOY_S + 1, "narrow")])
def test_a_single_process_of_another_version_stands_in_for_half_a_minute(machine, absent_s, runs):
    production = machine.start("v1")
    machine.start("narrow")
    machine.stop(production)
    machine.wait(absent_s)
    machine.start("v1")
    machine.wait(100)
    assert machine.running.version == runs


@pytest.mark.parametrize(
    ("host", "waited_s", "runs"),
    [("a", 1, "v2"), ("a", 2 * DEPLOY_S, "v3"), ("laptop", 1, "v3")],
    ids=["a rolling deploy", "a canary", "a laptop"],
)
def test_a_third_version_displaces_a_stand_in_unless_that_was_just_deployed(
    machine, host, waited_s, runs
):
    production = machine.start("v1", "a")
    machine.start("v2", host)
    machine.wait(waited_s)
    machine.stop(production)
    machine.start("v3", "a")
    machine.wait(100)
    assert machine.running.version == runs


def test_a_restart_of_the_broker_does_not_promote_a_stand_in(machine):
    production = machine.start("v1")
    machine.start("narrow")
    machine.stop(production)
    machine.restart_broker()
    assert machine.start("v1") is machine.running


@pytest.mark.parametrize("order", [list, reversed])
def test_a_restart_of_the_broker_right_after_a_deploy_promotes_no_canary(machine, order):
    machine.stop(machine.start("v1"))
    deployed, _ = machine.start("v2"), machine.start("narrow")
    machine.restart_broker(order)
    machine.wait(100)
    assert {one.pid for one in machine.elected[1:]} == {deployed.pid}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("rival", "runs"), [("v1", "v1"), ("v2", "narrow")])
def test_only_a_version_that_has_had_the_handler_displaces_a_process(
    machine, restarts, rival, runs
):
    machine.stop(machine.start("v1"))
    machine.start("narrow")
    machine.wait(DEPLOY_S + 1)
    if restarts:
        machine.restart_broker()
    for _ in range(2):
        machine.start(rival)
    machine.wait(DEPLOY_S - 1)
    assert machine.running.version == "narrow"
    assert ("never had" in machine.election.why) == (rival == "v2")
    machine.wait(2)
    assert machine.running.version == runs


@pytest.mark.parametrize("order", [list, reversed])
def test_a_restart_of_the_broker_keeps_the_process_in_a_tie(machine, order):
    first, *_ = [machine.start(version) for version in ("v1", "v1", "v2", "v2")]
    machine.restart_broker(order)
    assert machine.running.pid == first.pid


def test_no_interruption_gives_the_handler_to_a_larger_test_run(machine):
    first, second = machine.start("v1", "a"), machine.start("v1", "b")
    for _ in range(3):
        machine.start("v2", "ci")
    machine.election.withdraw(first)  # a proxy ends the connection
    machine.election.join(replace(first, is_returning=True))
    machine.advance()
    machine.restart_broker()
    machine.failing = {"a"}
    machine.wait(100)
    assert [one.pid for one in machine.elected] == [first.pid] * 3 + [second.pid]


def test_a_failing_process_passes_the_handler_to_another_host_of_its_version(machine):
    first, _, healthy = (machine.start("v1", host) for host in "aab")
    machine.start("v1 fixed", "c")
    machine.failing = {"a"}
    machine.wait(DEPLOY_S - 1)
    assert machine.running is first
    machine.wait(1000)
    assert machine.elected == [first, healthy]
    assert machine.election.why.endswith("the calls of process 1 on a have failed")


def test_an_outage_of_all_replicas_causes_few_handovers_and_none_to_other_code(machine):
    for host in "abc":
        machine.start("v1", host)
    machine.start("v1 fixed", "laptop")
    machine.failing = set("abc")
    machine.wait(3600)
    assert "".join(one.host for one in machine.elected) == "abcabcabcab"
    machine.failing = set()
    machine.wait(DEPLOY_S + 1)
    machine.failing = {"b"}
    machine.wait(DEPLOY_S + 1)
    assert machine.running.host != "b"


def test_the_waiting_version_is_the_strongest_rival(machine):
    for version in "v1", "v2", "v2", "narrow":
        machine.start(version)
    assert machine.election.waiting_version.version == "v2"


@pytest.mark.promise("P27")
def test_a_wider_filter_of_a_standby_keeps_a_filter_but_begins_none(machine):
    machine.stop(machine.start("v3"))
    old = machine.start("v1")
    machine.wait(DEPLOY_S + 1)
    machine.stop(old)
    machine.start("narrow")
    machine.wait(DEPLOY_S + 1)
    assert machine.election.kept == set()
    machine.stop(machine.start("v1"))
    wide = machine.start("wide")
    machine.wait(100)
    assert machine.election.kept == {"s/#"}
    machine.stop(wide)
    machine.wait(DEPLOY_S)
    assert machine.election.kept == set()


def test_what_a_handler_remembers_is_limited(machine, monkeypatch):
    monkeypatch.setattr(election, "VERSIONS_MAX", 3)
    monkeypatch.setattr(kept_filters, "ENDED_MAX", 2)
    for name in "abcdefg":
        process = machine.start(name)
        machine.wait(DEPLOY_S + 1)
        machine.stop(process)
    memory = machine.election.memory
    assert (memory.versions, memory.filters) == (list("efg"), list("defg"))


@pytest.mark.promise("P27")
def test_no_order_of_events_ends_a_named_filter_or_defeats_a_rollback(seed):
    chance, reached = random.Random(seed), Counter()  # noqa: S311
    for _ in range(60):
        machine, named_s, run_s = Machine(), {}, 0
        for move in chance.choices(["start", "start", "stop", "stop", "wait", "restart"], k=30):
            attached = machine.election.attached
            if move == "start":
                machine.start(chance.choice(list(FILTERS)), chance.choice("ab"))
            elif move == "stop" and attached:
                machine.stop(chance.choice(attached))
            elif move == "restart":
                machine.restart_broker()
            elif move == "wait":
                machine.failing = set(chance.sample("ab", chance.randrange(3)))
                machine.wait(seconds := chance.choice([1, 10, 29, 31]))
                run_s += seconds if attached else 0
            attached = machine.election.attached
            assert (machine.running in attached) == bool(attached), "the handler is idle"
            had = {name for one in machine.elected for name in one.filters}
            named_s |= {name: run_s for one in attached for name in one.filters & had}
            needed = {name for name, at_s in named_s.items() if run_s - at_s < DEPLOY_S}
            assert needed <= machine.election.filters.current <= had
            reached["kept"] += bool(machine.election.kept)
            reached["ended"] += machine.election.filters.current != had
        version = machine.start(chance.choice(list(FILTERS))).version
        for one in [one for one in machine.election.attached if one.version != version]:
            machine.stop(one)
        machine.wait(DEPLOY_S + 1)
        assert (machine.running.version, machine.election.kept) == (version, set())
    assert min(reached.values()) > 50
