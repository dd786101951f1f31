"""A committer on a store that fails on demand, and operations to submit."""

from collections.abc import AsyncIterator, Callable

import pytest

from storage.api import Acquire, Entry, Outcome, Retain
from storage.commit.committer import Committer
from tests.storage.faults import FaultyStore
from tests.storage.model.memory import MemoryStore
from tests.support.clock import ManualClock

A = b"A" * 16


@pytest.fixture
async def store() -> AsyncIterator[FaultyStore]:
    faulty = FaultyStore(MemoryStore())
    await faulty.open(now_ms=0)
    yield faulty
    faulty.heal()
    assert await faulty.check() == []
    await faulty.close()


@pytest.fixture
async def committer(store: FaultyStore) -> AsyncIterator[Committer]:
    committer = Committer(store, ManualClock(), head=0, bytes_max=10_000)
    yield committer
    store.heal()
    if not committer._closed:
        await committer.drain()
        committer.close()


def acquire(client_id: bytes = b"dev") -> Acquire:
    return Acquire(client_id, A, b"", 0)


def retain(topic: bytes = b"r", payload: bytes = b"x") -> Retain:
    return Retain(Entry(0, topic, payload, 1))


class Poison:
    """An operation that no store knows. It stands for a bug in the broker."""


class Saver:
    """A participant that submits one operation to each batch that it joins."""

    def __init__(self, committer: Committer) -> None:
        self.committer = committer
        self.collected = 0
        self.saved: list[Outcome] = []
        self.during: Callable[[], None] = lambda: None

    def collect(self) -> None:
        self.collected += 1
        self.during()
        self.committer.submit(retain(), self.saved.append)
