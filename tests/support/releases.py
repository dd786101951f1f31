"""The source of earlier releases, for tests that run a release from its own commit."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def source_of(commit: str, folders: pytest.TempPathFactory) -> Path:
    """Return a folder with the source of a commit, or skip the test without the git history.

    All tests of a run share the folder, because compiling a release takes seconds.
    """
    own = folders.getbasetemp()
    source = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / f"release-{commit}"
    if not source.exists():
        unpacked = folders.mktemp("release")
        _extract(commit, unpacked, "broker_ext", "storage")
        with suppress(OSError):  # another worker was faster
            unpacked.rename(source)
    return source


def unpacked_wheel(commit: str | None, folders: pytest.TempPathFactory) -> Path:
    """Build the wheel of a commit, or with None of the working tree, and unpack it for PYTHONPATH.

    Unlike the folder of ``source_of``, this folder has the metadata with the release's version.
    """
    project, folder = ROOT, folders.mktemp("wheel")
    if commit is not None:
        project = folders.mktemp("project")
        _extract(commit, project, ":!tests")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
    subprocess.run(build, cwd=project, check=True)
    (wheel,) = folder.glob("*.whl")
    shutil.unpack_archive(wheel, folder, "zip")
    return folder


def file_of(commit: str, path: str) -> str:
    """Return the text of one file of a commit, or skip the test without the git history."""
    return subprocess.check_output([*_git(commit), "show", f"{commit}:{path}"], encoding="utf-8")


def _git(commit: str) -> list[str | Path]:
    git = ["git", "-C", os.environ.get("TESTS_REPOSITORY", ROOT)]
    if not shutil.which("git") or subprocess.call([*git, "cat-file", "-e", commit]):
        pytest.skip(f"it needs commit {commit} of the git history")
    return git


def _extract(commit: str, folder: Path, *paths: str) -> None:
    archive = subprocess.check_output([*_git(commit), "archive", commit, *paths])
    subprocess.run(["tar", "x"], cwd=folder, input=archive, check=True)
