"""Stores what a restart must not forget about an attached handler."""

from typing import Final

import msgspec

from broker_ext.attach.broker_side.election import Election, ElectionMemory
from broker_ext.attach.broker_side.host_turns import HandlerTurns
from broker_ext.attach.broker_side.keeper import Keeper, MissedMessages
from broker_ext.broker import Broker
from broker_ext.handlers.status import HostTurn
from storage.api import DropState, StateKind
from storage.rows.names import filter_hash


class _Stored(msgspec.Struct):
    election: ElectionMemory
    turns: list[HostTurn]
    missed: list[MissedMessages]


_HANDLERS: Final = StateKind[_Stored](b"\x00attached-turns", _Stored)
"""One state for each handler, under the hash of its name."""


class HandlerMemory:
    """The stored state of one handler. Call ``load`` first, and ``collect`` each second.

    is_loaded: ``load`` has succeeded. Until then nothing is stored, so nothing is overwritten.
    """

    def __init__(
        self, broker: Broker, name: str, election: Election, turns: HandlerTurns, keeper: Keeper
    ) -> None:
        self.is_loaded = False
        self._broker = broker
        self._key = _HANDLERS.prefix + filter_hash(name.encode())
        self._election, self._turns, self._keeper = election, turns, keeper
        self._packed = b""

    async def load(self) -> None:
        """Pass the state of the broker's last run to the parts. Raises StoreError."""
        stored = await _HANDLERS.read(self._broker.store, self._key)
        if stored is not None and not self.is_loaded:
            self._election.remember(stored.election)
            self._turns.remember(stored.turns)
            self._keeper.remember(stored.missed)
        self.is_loaded = True

    def collect(self) -> None:
        """Add the state to the open batch, if it has changed. The committer may call this."""
        if not (self.is_loaded and self._turns.kept):
            return
        stored = _Stored(self._election.memory, list(self._turns.kept), self._keeper.unreported)
        put = _HANDLERS.put(stored, self._key)
        if put.packed != self._packed:
            self._packed = put.packed
            self._broker.committer.submit(put)

    def drop(self) -> None:
        """Delete the state, because the handler is forgotten."""
        self._broker.committer.submit(DropState(self._key))
