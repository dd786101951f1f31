"""Runs the simulation in a subprocess, because ``seams.py`` patches its process permanently."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="session")
def simulate():
    """Runs `python -m tests.simulation`, and returns its exit code and what it has printed."""

    def run(*words):
        done = subprocess.run(
            [sys.executable, "-m", "tests.simulation", *map(str, words)],
            cwd=ROOT,
            env=os.environ | {"PYTHONHASHSEED": "0"},
            capture_output=True,
            text=True,
            check=False,
        )
        assert not done.stderr or done.returncode == 2, done.stderr
        return done.returncode, done.stdout + done.stderr

    return run
