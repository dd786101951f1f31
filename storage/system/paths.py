"""Asks what is at a path, and raises OSError if that cannot be found out.

``Path.exists``, ``is_dir``, ``is_file`` and ``glob`` treat every error as a missing file. After an
I/O error or a denied permission, a caller would then replace a file, or leave its content behind.
"""

import stat
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

_NOT_FOUND: Final = (FileNotFoundError, NotADirectoryError)


def exists(path: Path, *, follow_symlinks: bool = True) -> bool:
    """Whether anything is at a path."""
    return _mode(path, follow_symlinks=follow_symlinks) is not None


def is_dir(path: Path) -> bool:
    """Whether a path leads to a directory."""
    return stat.S_ISDIR(_mode(path) or 0)


def is_file(path: Path) -> bool:
    """Whether a path leads to a regular file."""
    return stat.S_ISREG(_mode(path) or 0)


def matching(directory: Path, pattern: str) -> list[Path]:
    """Return the entries whose names match a shell pattern. A missing directory has none."""
    try:
        return [path for path in directory.iterdir() if fnmatch(path.name, pattern)]
    except _NOT_FOUND:
        return []


def _mode(path: Path, *, follow_symlinks: bool = True) -> int | None:
    try:
        return path.stat(follow_symlinks=follow_symlinks).st_mode
    except _NOT_FOUND:
        return None
