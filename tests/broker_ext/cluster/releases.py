"""Earlier releases, for the tests of rolling upgrades."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests.broker_ext.cluster.hosts import SERVE
from tests.broker_ext.cluster.nodes import ROOT

RELEASES = {
    "0.1.0": "e2a4495",
    "0.2.0": "ea253c7",
    "0.3.0": "fc2c9a22",
    "0.4.0": "9a024b9a",
    "0.5.0": "80af9657",
    "0.6.0": "4cad9deb",
}


@pytest.fixture
def released(version, tmp_path):
    """The command that serves with the released code."""
    commit = RELEASES[version]
    git = ["git", "-C", os.environ.get("TESTS_REPOSITORY", ROOT)]
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", commit]):
        pytest.skip(f"it needs commit {commit} of the git history")
    archive = subprocess.check_output([*git, "archive", commit, "broker_ext", "storage"])
    subprocess.run(["tar", "x"], cwd=tmp_path, input=archive, check=True)
    main = "from broker_ext.cli import main; main()"
    return ("env", f"PYTHONPATH={tmp_path}", sys.executable, "-c", main, *SERVE[1:])
