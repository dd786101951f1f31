"""Decides how long the filters of an attached handler stay. This module does no I/O.

The process that runs a handler may be a canary, so its filters alone must not decide what the
broker queues (P27). A filter that the handler has had stays while an attached process names it, and
for DEPLOY_S longer. A filter that the handler has never had does not begin for a standby, or a
laptop with ``#`` would fill the store.
"""

from collections.abc import Collection, Iterable
from typing import Final

from storage.topics.filters import covers

DEPLOY_S: Final = 30.0
"""For this long, an absent program or two versions are part of an ordinary deploy."""
ENDED_MAX: Final = 100
"""How many filters that have ended a handler remembers."""


def is_covered(name: str, filters: Iterable[str]) -> bool:
    """Return whether one of the filters matches each topic of the filter ``name``."""
    return any(covers(one.encode(), name.encode()) for one in filters)


class KeptFilters:
    """The filters that one handler has had. Call ``count_down`` each second, and after a change.

    named: those that an attached process has named at the last ``count_down``.
    """

    def __init__(self) -> None:
        self.named: set[str] = set()
        self._left_s: dict[str, float] = {}
        """For how many more seconds each filter stays. The least recent filter is first."""

    @property
    def had(self) -> list[str]:
        """All filters, including those that have ended."""
        return list(self._left_s)

    @property
    def current(self) -> set[str]:
        """The filters that have not ended."""
        return {name for name, left_s in self._left_s.items() if left_s > 0}

    def remember(self, had: Iterable[str]) -> None:
        """Add the filters of the broker's earlier runs, as filters that have ended."""
        self._left_s = dict.fromkeys(had, 0.0) | self._left_s

    def begin(self, filters: Iterable[str]) -> None:
        """Note that the handler has these filters now."""
        for name in sorted(filters):
            self._left_s.pop(name, None)
            self._left_s[name] = DEPLOY_S
        for name in [name for name, left_s in self._left_s.items() if left_s <= 0][:-ENDED_MAX]:
            del self._left_s[name]

    def count_down(self, passed_s: float, own: Collection[str], attached: set[str]) -> None:
        """Renew the filters that a process names, and let the time of the others pass.

        A standby's wider filter also names a filter, but does not bring an ended filter back.

        passed_s: for how long a process has run the handler since the last call.
        own: the filters of the process that was elected last.
        attached: the filters of all attached processes.
        """
        named_before, wider = self.named, attached.difference(own)
        self.named = {
            name
            for name, left_s in self._left_s.items()
            if name in attached or (left_s > 0 and is_covered(name, wider))
        }
        for name, left_s in self._left_s.items():
            is_renewed = name in self.named or name in named_before
            self._left_s[name] = DEPLOY_S if is_renewed else left_s - passed_s
