"""Runs the simulation: fixed seeds break no promise, reach every rare state, and replay exactly.

A seed draws a plan of options, client steps and faults, which runs on a simulated deployment (a
world). ``simulate`` runs the simulation's command line. Kept plans are saved in ``plans/``. Some of
them must detect a mutation, which is a deliberate bug in the broker.
"""

import re

import pytest

SEEDS = {
    "single": 400,
    "handlers": 223,
    "attached": 32,
    "remote": 48,
    "crowd": 16,
    "bridge": 140,
    "shards": 75,
    "cluster": 40,
}
"""The last seed for each kind of deployment. The worlds change with the broker and the scripts."""


@pytest.mark.campaign
def test_a_seed_replays_exactly_whatever_ran_before(simulate):
    code, together = simulate("1-5", "--digests")
    assert code == 0, together
    _, alone = simulate("5", "--digests")
    assert alone.splitlines()[0] in together.splitlines()


@pytest.mark.campaign
@pytest.mark.parametrize("words", ["9-3", "1-5 --having reciepts", "--plan README.md"])
def test_a_bad_argument_is_named_and_exits_with_code_2(simulate, words):
    code, printed = simulate(*words.split())
    assert code == 2
    assert words.split()[-1] in printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P1", "P2", "P5", "P6", "P9", "P10", "P11", "P13", "P15", "P17", "P18", "P20")
@pytest.mark.parametrize("kind", SEEDS)
def test_the_first_fixed_seeds_break_no_promise(simulate, kind):
    code, printed = simulate(f"1-{SEEDS[kind] // 16}", "--kind", kind)
    assert code == 0, printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P22", "P23")
def test_timers_keep_their_promises_through_faults(simulate):
    """Few of the first fixed seeds have both timers."""
    code, printed = simulate("1-150", "--having", "delays,silence")
    assert code == 0, printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P25")
@pytest.mark.parametrize(
    ("kind", "last"),
    [("single", 160), ("handlers", 20), ("attached", 36), ("remote", 30), ("cluster", 15)],
)
def test_commands_keep_their_promise_through_faults(simulate, kind, last):
    _, printed = simulate(f"1-{last}", "--kind", kind, "--having", "commands", "--reach")
    assert re.search(r"^0 of \d+ worlds failed", printed, re.MULTILINE), printed
    assert re.search(r"[1-9]\d* +send: repeated after a start", printed), printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P26")
def test_a_program_on_another_host_keeps_its_promise_through_cuts(simulate):
    _, printed = simulate("4-12", "--kind", "remote", "--reach")
    assert re.search(r"^0 of \d+ worlds failed", printed, re.MULTILINE), printed
    assert re.search(r"[1-9]\d* +link: cut$", printed, re.MULTILINE), printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P27")
@pytest.mark.parametrize(("kind", "seeds"), [("attached", "1-11"), ("remote", "25-30")])
def test_a_wrong_guess_of_the_election_loses_no_message(simulate, kind, seeds):
    _, printed = simulate(seeds, "--kind", kind, "--having", "fleet", "--reach")
    assert re.search(r"^0 of \d+ worlds failed", printed, re.MULTILINE), printed
    assert re.search(r"[1-9]\d* +message returns$", printed, re.MULTILINE), printed


@pytest.mark.campaign
@pytest.mark.timeout(1800)
@pytest.mark.promise("P24")
def test_a_new_vendor_gets_no_foreign_topic(simulate):
    _, printed = simulate("1-550", "--having", "vendor", "--reach")
    assert re.search(r"^0 of \d+ worlds failed", printed, re.MULTILINE), printed
    assert re.search(r"[1-9]\d* +withheld$", printed, re.MULTILINE), printed


@pytest.mark.nightly
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("kind", SEEDS)
def test_all_fixed_seeds_break_no_promise_and_reach_each_rare_state(simulate, kind):
    code, printed = simulate(f"1-{SEEDS[kind]}", "--kind", kind, "--reach")
    assert code == 0, printed


@pytest.mark.nightly
@pytest.mark.timeout(7200)
def test_a_handler_is_told_of_a_restore(simulate):
    """Too few of the fixed seeds combine handlers with a restore."""
    _, printed = simulate("1-700", "--kind", "handlers", "--having", "restore", "--reach")
    assert re.search(r"^0 of \d+ worlds failed", printed, re.MULTILINE), printed
    assert re.search(r"[1-9]\d* +on_loss: generation-changed", printed), printed


PLAN_MARKS = {"single": (), "shards": pytest.mark.nightly, "cluster": pytest.mark.nightly}


@pytest.mark.timeout(7200)
@pytest.mark.parametrize(
    "kind",
    [pytest.param(kind, marks=PLAN_MARKS.get(kind, pytest.mark.campaign)) for kind in SEEDS],
)
def test_kept_plans_pass_and_catch_their_mutations(simulate, kind):
    code, printed = simulate("--replay", kind)
    assert code == 0, printed
