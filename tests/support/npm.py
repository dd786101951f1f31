"""Installs packages for Node.js."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

INSTALL_S: Final = 240.0


def install(folder: Path, package: str) -> str:
    """Install a package of npm in a folder, and return the path of node.

    Skips the test if there is no Node.js, which `.ci/run` rules out. A failure of npm is an error.
    """
    node, npm = shutil.which("node"), shutil.which("npm")
    if node is None or npm is None:
        pytest.skip("node and npm are not installed")
    command = [npm, "install", "--loglevel=error", "--no-audit", "--ignore-scripts", package]
    subprocess.run(command, cwd=folder, check=True, timeout=INSTALL_S)
    return node
