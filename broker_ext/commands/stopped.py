"""Lets `forget` drop commands while the broker is stopped."""

from collections import defaultdict

from broker_ext.commands.reasons import CommandReason
from broker_ext.commands.record import COMMANDS, CommandRecord, UnsentCommands
from broker_ext.values.commands import CommandState
from storage.api.generations import is_same_lineage
from storage.commit.committer import Committer


class StoredCommands:
    """The unsent commands of a store that no broker has open. All methods raise StoreError."""

    def __init__(self, committer: Committer, generation: str) -> None:
        self._committer = committer
        self._generation = generation
        self._by_device: dict[bytes, list[CommandRecord]] | None = None

    async def unsent_for(self, device: bytes) -> UnsentCommands:
        """Return the commands that the next start would keep for a device."""
        if self._by_device is None:
            self._by_device = await self._read()
        unsent = (one for one in self._by_device.get(device, ()) if one.message is not None)
        return UnsentCommands.of(unsent, self._committer.clock.now_ms())

    async def _read(self) -> dict[bytes, list[CommandRecord]]:
        by_device, key = defaultdict(list), b""
        while page := await self._committer.store.states_page(COMMANDS.prefix, key):
            key = page[-1][0]
            for one in (COMMANDS.decode(packed) for _, packed in page):
                # A restored command may have been sent, so it must not be called dropped.
                if one is not None and is_same_lineage(one.generation, self._generation):
                    by_device[one.device].append(one)
        return by_device

    async def drop_waiting(self, device: bytes) -> None:
        """Drop the waiting commands of a device. The next start moves them to the finished ones."""
        waiting = (await self.unsent_for(device)).waiting
        for one in waiting:
            one.reason, one.in_flight = one.unsent_outcome(CommandReason.SESSION_DELETED)
            one.state, one.message, one.generation = CommandState.DROPPED, None, ""
            one.ended_ms = self._committer.clock.now_ms()
            self._committer.submit(COMMANDS.put(one, one.key))
        if waiting:
            await self._committer.barrier(fails_if_full=True)
