"""The names of generations. Each is a random UUID, whose version tells if it is a store's first.

So every way to a new generation leaves that mark, also without the keys and in an older format.
"""

from __future__ import annotations

import uuid
from typing import Final

_VERSION_AT: Final = 12
_LATER: Final = "8"
"""The version for an application's own layout (RFC 9562). A first generation has 4."""


def later_generation() -> str:
    """Return a name for the next generation of a store that has had one."""
    name = uuid.uuid4().hex
    return name[:_VERSION_AT] + _LATER + name[_VERSION_AT + 1 :]


def is_later_generation(name: str) -> bool:
    """Return whether ``later_generation`` has made a name."""
    return name.startswith(_LATER, _VERSION_AT)
