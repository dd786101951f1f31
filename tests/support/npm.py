"""Installs packages for Node.js."""

import shutil
import subprocess
from pathlib import Path
from typing import Final

INSTALL_S: Final = 60.0


class NotInstalled(Exception):
    """There is no node, no npm, or npm cannot get the package; the text says which."""


def install(folder: Path, package: str) -> str:
    """Install a package of npm in a folder, and return the path of node. Raises NotInstalled."""
    node, npm = shutil.which("node"), shutil.which("npm")
    if node is None or npm is None:
        raise NotInstalled("node and npm are not installed")
    command = [npm, "install", "--no-audit", "--no-fund", "--ignore-scripts", package]
    try:
        subprocess.run(
            command, cwd=folder, check=True, capture_output=True, timeout=INSTALL_S, text=True
        )
    except subprocess.CalledProcessError as error:
        raise NotInstalled(f"npm cannot install {package}: {error.stderr[-500:]}") from error
    except subprocess.TimeoutExpired as error:
        raise NotInstalled(f"npm does not install {package} in {INSTALL_S} s") from error
    return node
