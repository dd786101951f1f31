"""Assigns each key space to a *tree*, which is a SQLite table or a named LMDB database.

A commit writes at least one page for each tree that it changes. So only META, which has the store's
counters, and the spaces with large rows have their own trees. All other spaces share one tree, in
which each key has a one-byte prefix for its space. The shared tree may also be META's tree, because
META's keys are ASCII words, which sort before all prefixes.
"""

from typing import Final

from storage.rows.kv import KEY_BYTES_MAX, MESSAGE_SPACES, Space

_LARGE: Final = {Space.JOURNAL, *MESSAGE_SPACES}
_OWN: Final = {Space.META, *_LARGE}

PREFIXES: Final = [b"" if space in _OWN else bytes((0x7F + space,)) for space in Space]
"""What the keys of each space begin with in its tree."""
ENDS: Final = [
    b"\xff" * (KEY_BYTES_MAX + 1) if space in _LARGE else bytes((0x80 + space,)) for space in Space
]
"""The exclusive upper bound of each space's keys in its tree."""


def trees(shared: str) -> list[str]:
    """Return the name of each space's tree.

    shared: the name of the tree that the spaces with small rows share.
    """
    return [space.name.lower() if space in _OWN else shared for space in Space]
