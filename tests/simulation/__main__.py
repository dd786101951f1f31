"""python -m tests.simulation: run seeds, or replay one and print its trace."""

# ruff: noqa: T201

import argparse
import gc
import itertools
import os
import secrets
import signal
import sys
import time
from pathlib import Path

from tests.simulation import campaign, seams
from tests.simulation.plan import Plan
from tests.simulation.trace import format_trace

TRIES_MAX = 5000


BAD_INPUT = 2
"""The exit code for bad arguments. Exit code 1 means that a world has failed."""


def seed_range(word):
    first, dash, last = word.partition("-")
    if dash and not last:
        return itertools.count(int(first))
    if not (seeds := range(int(first), int(last or first) + 1)):
        raise ValueError(word)
    return seeds


def positive(word):
    if not float(word) > 0:
        raise ValueError(word)
    return float(word)


def plan_in(name):
    try:
        plan = Plan.from_json(Path(name).read_text(encoding="utf-8-sig"))
    except (OSError, TypeError, ValueError) as error:
        raise argparse.ArgumentTypeError(f"cannot read a plan from {name}: {error}") from None
    if plan.kind not in campaign.KINDS:
        raise argparse.ArgumentTypeError(f"{name} has the unknown kind {plan.kind!r}")
    return plan


def refuse(why):
    print(why, file=sys.stderr)
    sys.exit(BAD_INPUT)


def arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    add = parser.add_argument
    add(
        "seeds",
        nargs="*",
        type=seed_range,
        help="such as 7, 100-199 or 1000- (default: from a random one on)",
    )
    add("--kind", default="single", choices=campaign.KINDS, help="of the deployment")
    add(
        "--having",
        type=lambda text: set(text.split(",")),
        default=set(),
        metavar="FEATURES",
        help="skip the seeds that lack one of these, such as receipts,groups (see swarm.py)",
    )
    add("--minutes", type=positive, help="stop after so much CPU time")
    add(
        "--tolerate-inexact",
        action="store_true",
        help=f"pass if at most {campaign.INEXACT_PERCENT_MAX} %% of the worlds fail,"
        f" and only with these rules: {', '.join(campaign.INEXACT_RULES)}",
    )
    add("--plan", type=plan_in, help="run this plan instead of a seed")
    add("--trace", action="store_true", help="tell what happened")
    add("--log", action="store_true", help="with the broker's log")
    add(
        "--shrink",
        nargs="?",
        const="",
        metavar="RULE",
        help="shrink a failure, and print its trace",
    )
    add("--save", type=Path, help="write the shrunk plan to this file")
    add("--reach", action="store_true", help="report what was reached; fail for a missed state")
    add(
        "--replay",
        nargs="*",
        choices=campaign.KINDS,
        metavar="KIND",
        help="run the kept plans and the mutations of these kinds of deployment (default: all)",
    )
    add(
        "--find", nargs="+", metavar="MUTATION", help="search seeds for these, and keep their plans"
    )
    add("--digests", action="store_true", help="print a hash of each world")
    given = parser.parse_args()
    if given.save and given.shrink is None:
        parser.error("--save needs --shrink")
    return given


def replay(given):
    from tests.simulation import replays  # noqa: PLC0415 - it imports pytest

    if unknown := set(given.find or ()) - replays.MUTATIONS.keys():
        refuse(f"mutations.py has no {', '.join(sorted(unknown))}")
    problems = [] if given.find else list(replays.problems(given.replay or campaign.KINDS))
    for name in given.find or ():
        if seed := replays.find(name, given.minutes or 2):
            print(f"{name}: found by seed {seed}", flush=True)
        else:
            problems.append(f"{name}: not found")
    print("\n".join(problems) or "all plans do what they should")
    return 1 if problems else 0


def having(features, plans):
    """Yield the plans that have these features. Exit if the first TRIES_MAX plans all lack them."""
    has_found = False
    for number, plan in enumerate(plans):
        if features.issubset(plan.features):
            has_found = True
            yield plan
        elif number == TRIES_MAX and not has_found:
            break
    if not has_found:
        refuse(f"none of these seeds of this kind has {', '.join(sorted(features))}")


def until_interrupted(plans):
    """Yield plans until Ctrl-C, which lets the current world finish. A second Ctrl-C exits."""
    interrupts = []

    def interrupt(*_):
        interrupts.append(signal.signal(signal.SIGINT, signal.SIG_DFL))

    signal.signal(signal.SIGINT, interrupt)
    return itertools.takewhile(lambda _: not interrupts, plans)


def tolerate(inexact, worlds):
    """Print the limit, and return how many of the inexact worlds are tolerated: all, or none."""
    limit = worlds * campaign.INEXACT_PERCENT_MAX // 100
    print(f"{inexact} of the failed worlds are only inexact, and the limit is {limit}")
    return inexact if inexact <= limit else 0


def run_seeds(given):
    seeds = itertools.chain(*given.seeds or [itertools.count(secrets.randbits(32))])
    plans = having(given.having, (campaign.plan_of(given.kind, seed) for seed in seeds))
    reach, failures, inexact = campaign.Reach(), 0, 0
    for plan in until_interrupted([given.plan] if given.plan else plans):
        world = campaign.run(plan)
        reach.add(world)
        failures += bool(world.findings)
        inexact += campaign.is_only_inexact(world)
        for name in sorted({one.known for one in world.known}):
            print(f"seed {plan.seed}: known and still open: {name}")
        if given.digests:
            print(f"seed {plan.seed}: {world.digest}")
        for rule, finding in {one.rule: one for one in reversed(world.findings)}.items():
            print(f"seed {plan.seed}: {rule}: {finding.text}", flush=True)
        if world.findings and given.shrink is not None:
            world = campaign.shrunk(plan, given.shrink or world.findings[0].rule)
            if given.save:
                given.save.write_text(world.plan.to_json())
        if given.trace or (world.findings and given.shrink is not None):
            print(format_trace(world, with_log=given.log), flush=True)
        if given.minutes and time.process_time() > given.minutes * 60:
            break
    missed = reach.missed(given.kind) if given.reach else []
    if given.reach:
        print(reach.report(given.kind))
    print(f"{failures} of {reach.worlds} worlds failed, in {time.process_time():.0f} s of CPU time")
    if given.save and not failures:
        print("nothing is saved")
    if missed:
        print(f"never reached: {', '.join(missed)}")
    tolerated = tolerate(inexact, reach.worlds) if given.tolerate_inexact else 0
    return 1 if failures > tolerated or missed else 0


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":
        command = [sys.executable, "-m", "tests.simulation", *sys.argv[1:]]
        os.execve(sys.executable, command, os.environ | {"PYTHONHASHSEED": "0"})  # noqa: S606
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # a trace is often read through `head`
    options = arguments()
    seams.install()
    gc.freeze()
    uses_kept_plans = options.replay is not None or options.find
    sys.exit(replay(options) if uses_kept_plans else run_seeds(options))
