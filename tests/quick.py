"""Check a change in about a minute: ruff, the kept single-broker plans of the simulation, the
checks of options and metrics, and the tests of the changed folders without their campaigns."""

# ruff: noqa: T201

from __future__ import annotations

import argparse
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

ALSO_TESTED_IN = {
    "broker_ext/client": "interop/test_commander.py interop/test_followers.py",
    "broker_ext/history": "tests/resume",
    "storage/api": "tests/storage/conformance",
    "storage/engine": "tests/storage/conformance",
    "storage/topics": "tests/storage/conformance",
    "storage/upgrade": "tests/releases",
}
"""Source folders whose main tests are not, or not only, in the folder of the same name."""

CONSISTENCY_CHECKS = (
    "interop/test_options_page.py",
    "tests/broker_ext/admin/test_drops.py",
    "tests/broker_ext/admin/test_metrics.py",
    "tests/releases/test_public_api.py",
    "tests/simulation/test_coverage.py",
    "tests/test_layout.py",
    "tests/test_readme.py",
)
"""These run after any change to the source. A new option, metric or import can fail them."""


def changed_files(base):
    """Return the files that differ from where the branch left ``base``, and the untracked files."""
    listings = (
        ["git", "diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    names = "".join(subprocess.check_output(one, cwd=ROOT, encoding="utf-8") for one in listings)
    return [Path(name) for name in names.split("\0") if name]


def patterns_for(file):
    """Return glob patterns for the tests that concern one changed file."""
    if file.suffix == ".md":
        return ["tests/test_readme.py", "tests/test_promises.py", "interop/test_options_page.py"]
    if file.match("test_*.py"):
        return [file.as_posix()]
    folder = file.parent.as_posix()
    if file.parts[0] in {"broker_ext", "storage"}:
        package = "/".join(file.parent.parts[:2])
        mirror = f"tests/{package}" if "/" in package else f"tests/{package}/test_*.py"
        return [*CONSISTENCY_CHECKS, mirror, *ALSO_TESTED_IN.get(package, "").split()]
    return [f"{folder}/test_*.py", f"interop/test_{file.parent.name}.py"]


def selection(files):
    """Return the existing test files and folders that concern the changed files."""
    paths = {path for file in files for one in patterns_for(file) for path in ROOT.glob(one)}
    outermost = (path for path in paths if paths.isdisjoint(path.parents))
    return sorted(path.relative_to(ROOT).as_posix() for path in outermost)


def start(*words):
    print("+", *words, flush=True)
    return subprocess.Popen([sys.executable, "-m", *words], cwd=ROOT)


def passes(tests):
    """Run the checks. The plans run beside the tests."""
    if start("ruff", "check", ".").wait() or start("ruff", "format", "--check", ".").wait():
        return False
    with start("tests.simulation", "--replay", "single") as plans:
        if tests:
            code = start("pytest", "-x", "-n2", "-m", "not campaign", *tests).wait()
            if code not in {pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED}:
                plans.terminate()
                return False
        else:
            print("no changed file has tests of its own")
    return plans.returncode == 0


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.quick", description=__doc__)
    parser.add_argument(
        "base", nargs="?", default="main", help="the commit to compare with (default: main)"
    )
    base = parser.parse_args().base
    try:
        files = changed_files(base)
    except (OSError, subprocess.CalledProcessError):
        parser.error(f"git cannot list the changes since {base}")
    if not passes(selection(files)):
        sys.exit("the quick check has FAILED")
    print("the quick check has passed")


if __name__ == "__main__":
    main()
