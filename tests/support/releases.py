"""The source of earlier releases, for tests that run a release from its own commit."""

from __future__ import annotations

import os
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def source_of(commit: str, folders: pytest.TempPathFactory) -> Path:
    """Return a folder with the source of a commit, or skip the test without the git history.

    All tests of a run share the folder, because compiling a release takes seconds.
    """
    git = ["git", "-C", os.environ.get("TESTS_REPOSITORY", ROOT)]
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", commit]):
        pytest.skip(f"it needs commit {commit} of the git history")
    own = folders.getbasetemp()
    source = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / f"release-{commit}"
    if not source.exists():
        unpacked = folders.mktemp("release")
        archive = subprocess.check_output([*git, "archive", commit, "broker_ext", "storage"])
        subprocess.run(["tar", "x"], cwd=unpacked, input=archive, check=True)
        with suppress(OSError):  # another worker was faster
            unpacked.rename(source)
    return source
