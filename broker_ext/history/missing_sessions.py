"""A store that was restored, or has replaced a lost one, lacks some sessions and cannot name them.

Their clients get a new session, and must not take it for the old one if the first CONNACK is lost.
So each new session of such a store has Session Present 0 until its client has read a CONNACK
(``sessions.connack``). That lasts as long as the notice of a deleted session does at most.
"""

from __future__ import annotations

from typing import Final

from storage.api import StateKind
from storage.api.generations import is_later_generation
from storage.commit.committer import Committer

LASTS_MS: Final = 365 * 86_400_000
MISSING: Final = StateKind[tuple[str, int]](b"\x00missing-sessions", tuple[str, int])
"""The generation in which it has last begun, and the time at which it ends."""


class MissingSessions:
    """Whether a client without a record may have had a session."""

    def __init__(self, committer: Committer, generation: str) -> None:
        self._committer = committer
        self._generation = generation
        self._until_ms = 0

    async def load(self) -> None:
        """Continue, or begin with a new generation. Raises StoreError."""
        generation, self._until_ms = await MISSING.read(self._committer.store) or ("", 0)
        if generation != self._generation and is_later_generation(self._generation):
            self.begin()

    def begin(self) -> None:
        """Note, with the open batch, that sessions may be missing."""
        self._until_ms = self._committer.clock.now_ms() + LASTS_MS
        self._committer.submit(MISSING.put((self._generation, self._until_ms)))

    @property
    def are_possible(self) -> bool:
        """Whether some may be missing."""
        return self._committer.clock.now_ms() < self._until_ms
