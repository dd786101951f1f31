"""Which spaces share a tree of the database: a table of SQLite, or a named database of LMDB.

A commit writes at least a page for each tree that it changes. So only META and the spaces with
large rows have a tree of their own. All others share one, and their keys begin with their number.
It may be that of META: the keys of META are words, so they come before all others.
"""

from __future__ import annotations

from typing import Final

from storage.rows.kv import KEY_BYTES_MAX, MESSAGE_SPACES, Space

_LARGE: Final = {Space.JOURNAL, *MESSAGE_SPACES}
_OWN: Final = {Space.META, *_LARGE}

PREFIXES: Final = [b"" if space in _OWN else bytes((0x7F + space,)) for space in Space]
"""What the keys of each space begin with in its tree."""
ENDS: Final = [
    b"\xff" * (KEY_BYTES_MAX + 1) if space in _LARGE else bytes((0x80 + space,)) for space in Space
]
"""Above every key of each space, and below those of the next one in its tree."""


def trees(shared: str) -> list[str]:
    """Return the name of each space's tree.

    shared: the name of the tree that the spaces with small rows share.
    """
    return [space.name.lower() if space in _OWN else shared for space in Space]
