"""Remembers the newest state that a webhook's endpoint has accepted, so that it can be repeated.

``sinks.state_order`` defines states and their keys. An older state may be accepted late: as a
retry, as a reissued dead letter, or because it was overtaken. The newest state is then *replaced*.

The newest states are cached in memory. But a late state can outlast both the cache and the process.
So a key is *guarded* while the outbox may have such a state, and the newest state of a guarded key
is also written to the store, as its *copy*. Other keys cost no write.

Messages also leave the outbox by expiry, by limits and by an operator's command. To notice all of
these, ``sweep`` reads the outbox, and ends the guards that no message needs. A start reads the
outbox too, unless that would take long. Every key is then guarded until two sweeps have read it.
"""

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, NamedTuple

from broker_ext.sinks.outgoing import Outgoing
from broker_ext.sinks.qos0_buffer import Qos0Message
from broker_ext.sinks.state_order import key_of
from storage.api import DropState, PutState, StateKind, Store
from storage.commit.committer import Committer
from storage.commit.policy import Wait

NEWEST_BYTES_MAX: Final = 8 << 20
"""The size of one webhook's cache."""
OVERHEAD_BYTES: Final = 800
"""About the memory that a cached state needs besides its own size."""
SWEEP_S: Final = 600.0
LOADED_MAX: Final = 2000
"""How many messages of the outbox a start reads at most, in about 50 ms."""


class SentState(NamedTuple):
    """A state as it was sent. This is also the stored layout of a copy.

    offset: the offset in the history. A message from memory has that of the last stored message.
    """

    outgoing: Outgoing
    offset: int


COPIES: Final = StateKind[SentState](b"\0newest-state/", SentState)
"""A store key continues with the sink's name, a slash and a digest of the state's key."""


def copies_of(name: str, store_keys: Iterable[bytes]) -> set[bytes]:
    """Return the store keys that belong to the copies of a sink."""
    prefix = _prefix(name)
    return {one for one in store_keys if one.startswith(prefix)}


async def copy_moves(
    store: Store, store_keys: set[bytes], old: str, new: str
) -> list[PutState | DropState]:
    """Return the operations that give a renamed sink its copies, and update ``store_keys``."""
    ops: list[PutState | DropState] = []
    for source in copies_of(old, store_keys):
        store_keys.remove(source)
        ops.append(DropState(source))
        if state := await COPIES.read(store, source):
            store_keys.add(target := _prefix(new) + source.removeprefix(_prefix(old)))
            ops.append(COPIES.put(state, target))
    return ops


def _prefix(name: str) -> bytes:
    return COPIES.prefix + name.encode() + b"/"


@dataclass(slots=True)
class _Cached:
    state: SentState
    replaced_by: str = ""
    """The event id of the last older state that the endpoint has accepted since, or ""."""

    @property
    def size(self) -> int:
        return self.state.outgoing.message.size + OVERHEAD_BYTES


class NewestStates:
    """The newest states of one webhook.

    by_offset: order the states by offset instead of by sequence. Only an offset can be compared
        with a message from memory, but a QoS 0 message in the outbox has none.
    """

    def __init__(self, committer: Committer, name: str, *, by_offset: bool) -> None:
        self._committer = committer
        self._name = name
        self._by_offset = by_offset
        self._cache: OrderedDict[bytes, _Cached] = OrderedDict()
        self._bytes = 0
        self._guarded: set[bytes] = set()
        """The store keys for the copies of the guarded keys. A copy may not exist yet."""
        self._unneeded: set[bytes] = set()
        """The guards for which the last sweep has found no message."""
        self._sweeps_owed = 0
        """How many more sweeps it takes to know the keys of what the last run has left."""

    async def load(self, store_keys: Iterable[bytes]) -> None:
        """Guard the keys of the states that the last run has left. Raises StoreError."""
        self._guarded = copies_of(self._name, store_keys)
        queues = await self._committer.store.outbox.backlog()
        own = (one for one in queues if one.queue == self._name.encode())
        if sum(one.waiting + one.claimed + one.dead for one in own) > LOADED_MAX:
            self._sweeps_owed = 2
        else:
            self._guarded |= await self._needed()

    def guard(self, key: bytes, late: SentState | None = None) -> None:
        """Note that a state of a key may be accepted after a newer state.

        late: that state, if it is known. A newer state may have been accepted already.
        """
        self._guarded.add(store_key := self._store_key(key))
        self._unneeded.discard(store_key)
        if late and (cached := self._cache.get(key)) and self._is_newer(cached.state, late):
            self._write(key, cached.state)

    async def recall(self, key: bytes, accepted: SentState) -> None:
        """Read the copy of a key that is not cached. Raises StoreError.

        Call this after the endpoint has accepted a state of the key, which replaces the copy's.
        """
        if key not in self._cache and self._is_guarded(key):
            state = await COPIES.read(self._committer.store, self._store_key(key))
            if state and key not in self._cache:
                self._put(key, _Cached(state, accepted.outgoing.event_id))

    def note_accepted(self, key: bytes, state: SentState) -> None:
        """Note that the endpoint has accepted a state."""
        if self._sweeps_owed:
            self.guard(key)
        cached = self._cache.get(key)
        if cached and self._is_newer(cached.state, state):
            cached.replaced_by = state.outgoing.event_id
            return
        if self._is_guarded(key) and not (cached and cached.state is state):
            self._write(key, state)
        self._put(key, _Cached(state))

    def replaced(self, key: bytes) -> tuple[SentState, Outgoing] | None:
        """Return the newest state of a key and its repeat, if an older state has replaced it."""
        cached = self._cache.get(key)
        if not (cached and cached.replaced_by):
            return None
        return cached.state, cached.state.outgoing.repeated_after(cached.replaced_by)

    def has_newer(self, message: Qos0Message) -> bool:
        """Return whether the endpoint has accepted a newer state than a message from memory."""
        cached = self._cache.get(message.entry.topic)
        return cached is not None and self._rank(cached.state) > (message.after, message.number)

    async def sweep(self) -> None:
        """End the guards that no message needs, and delete their copies. Raises StoreError.

        One sweep can miss a message that is being enqueued or reissued, so two must agree.
        """
        if not (self._guarded or self._sweeps_owed):
            return
        needed = await self._needed()
        if self._sweeps_owed:
            self._sweeps_owed -= 1
            self._guarded |= needed
        for store_key in self._unneeded - needed:
            self._guarded.remove(store_key)
            self._committer.submit(DropState(store_key), wait=Wait.BRIEFLY)
        self._unneeded = self._guarded - needed

    async def _needed(self) -> set[bytes]:
        entries = await self._committer.store.outbox.undelivered(self._name.encode())
        return {self._store_key(key) for key in set(map(key_of, entries)) if key}

    def _is_newer(self, one: SentState, other: SentState) -> bool:
        return self._rank(one) > self._rank(other)

    def _rank(self, state: SentState) -> tuple[int, int]:
        outgoing = state.outgoing
        place = state.offset if self._by_offset else outgoing.sequence
        return place, outgoing.id if outgoing.is_from_memory else 0

    def _store_key(self, key: bytes) -> bytes:
        return _prefix(self._name) + sha256(key).digest()[:16]

    def _is_guarded(self, key: bytes) -> bool:
        return bool(self._guarded) and self._store_key(key) in self._guarded

    def _write(self, key: bytes, state: SentState) -> None:
        """Store a copy. It is committed no later than the settlement of its message."""
        self._committer.submit(COPIES.put(state, self._store_key(key)), wait=Wait.UNAWAITED)

    def _put(self, key: bytes, cached: _Cached) -> None:
        """Cache a state. At the limit, drop the other keys that have been quiet for longest."""
        if earlier := self._cache.pop(key, None):
            self._bytes -= earlier.size
        self._cache[key] = cached
        self._bytes += cached.size
        while self._bytes > NEWEST_BYTES_MAX and len(self._cache) > 1:
            self._bytes -= self._cache.popitem(last=False)[1].size
