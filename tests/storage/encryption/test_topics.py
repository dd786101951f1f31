"""With ``seal_topics`` no topic or filter can be read in the files.

``populate`` fills a store with every kind of data, and returns its dump.
"""

import pytest

from storage.api import Cause, Discard, Retain, Unsubscribe
from storage.encryption.keys import Keyring
from storage.maintenance.inspect import inspect
from storage.maintenance.repair import repair
from storage.rows.kv import Space
from storage.rows.names import filter_hash
from tests.storage.encryption.conftest import BOTH, NEW
from tests.storage.encryption.contents import TOPIC, everything_once, raw_bytes
from tests.storage.harness import NOW_MS, A, message
from tests.storage.maintenance.stores import populate


@pytest.mark.parametrize("seal_topics", [False, True])
async def test_topics_are_unreadable_once_the_option_was_given(files, seal_topics):
    db = files.store()
    db.store.seal_topics = seal_topics
    await db.open()
    await db.stop()
    await everything_once(files)  # without the option
    await db.open()
    lost = await db.subscriber(b"lost", TOPIC)
    await db.do(Discard(lost.id, A, why=Cause("reset", 410, "max_age", NOW_MS)))
    await db.stop()
    for telling in (b"plans/", filter_hash(TOPIC)):
        assert (telling in raw_bytes(files)) is not seal_topics
    assert inspect(files.data).violations == [], "a check needs no key"


@pytest.mark.thorough
async def test_a_running_store_is_converted_rekeyed_and_repaired_whole(files):
    before = await populate(files)
    db = files.store()
    await db.open()
    await db.store.encrypt_with(BOTH, seal_topics=True)
    while not (await db.store.reencrypt()).is_done:
        pass
    await db.stop()
    rows = files.read(lambda txn: [key + raw for space in Space for key, raw in txn.scan(space)])
    assert not any(b"state" in row for row in rows)
    files.keyring = Keyring([NEW])
    assert await files.dump() == before
    files.write(lambda txn: txn.put(Space.ATTACHED, bytes(8), b""))
    _, done, _ = repair(files.data, keep_in=files.path / "damaged", keyring=files.keyring)
    assert (done.left_out, done.resets) == ([], {})
    assert await files.dump() == before
    db = files.store()
    await db.open()
    found = await db.snapshot(b"behind")
    owner = found.consumer.id, found.consumer.incarnation
    await db.do(Unsubscribe(*owner, (found.subscriptions[0].filter,)))
    assert (await db.snapshot(b"behind")).subscriptions == found.subscriptions[1:]
    await db.do(Retain(message(b"state", b"")))
    assert len(await db.store.retained()) == len(before.retained) - 1
    await db.stop()
