"""Outbox messages that are written during a key rotation do not need the old key."""

import asyncio
from typing import Literal

import pytest

from storage.api.outbox import Failure
from storage.disk.store import DurableStore
from storage.encryption.keys import Key, Keyring
from tests.storage.harness import NOW_MS, Database, OnDisk, message, scratch
from tests.storage.outbox.harness import Handles
from tests.support.clock import ManualClock

OLD = Key("old", b"1" * 32)
NEW = Key("new", b"2" * 32)


@pytest.mark.parametrize("kind", ["sqlite", "lmdb"])
async def test_messages_written_during_a_key_rotation_decrypt_with_the_new_key(
    kind: Literal["sqlite", "lmdb"],
) -> None:
    with scratch() as path:
        db = Database(OnDisk(kind, path, Keyring([OLD])))
        await db.open()
        store = db.store
        assert isinstance(store, DurableStore)
        handles = Handles(store, ManualClock(NOW_MS))
        worked: asyncio.Queue[None] = asyncio.Queue()

        async def work() -> None:
            producer, worker = handles.producer(b"hook"), handles.worker(b"hook")
            while True:
                await asyncio.gather(*(producer.enqueue(message()) for _ in range(20)))
                for one in (await worker.claim()).messages:
                    await worker.failed(one, Failure.REJECTED)
                    if one.id % 3 == 0:
                        await handles.reissue(one.id)
                worked.put_nowait(None)

        working = asyncio.ensure_future(work())
        await worked.get()
        await store.encrypt_with(Keyring([NEW, OLD]))
        is_done = False
        while not is_done:
            is_done = (await store.reencrypt()).is_done
        while not worked.empty():
            worked.get_nowait()
        await worked.get()
        working.cancel()
        await handles.drain()
        await db.stop()

        again = Database(OnDisk(kind, path, Keyring([NEW])))
        await again.open()
        kept = [one for one in await again.messages() if one.message is not None]
        assert len(kept) > 20
        assert {one.message for one in kept} == {message()}
        await again.stop()
