"""Nodes whose stores are encrypted: what the log shows, and what a node without the key does."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from storage.api import Batch, Entry
from storage.api.errors import SealKeyMissing, SealKeyWrong, StoreFull
from storage.encryption.keys import Key, Keyring
from storage.log.records import pack, unpack
from tests.storage.encryption.conftest import BOTH, NEW, OLD, OTHER
from tests.storage.harness import message
from tests.storage.log.shared import MOMENT_S, SharedLog, Site

SECRET = b"the boiler is at 90 degrees"


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[list[Site]]:
    """Two nodes with the older key; the first one owns the log."""
    shared = SharedLog()
    found = [Site(name, tmp_path, shared) for name in ("one", "two")]
    for site in found:
        site.keyring = Keyring([OLD])
        site.start()
    await found[0].take_over()
    for site in found:
        await site.listens()
    yield found
    for site in found:
        await site.stop()


async def follows(owner: Site, site: Site) -> None:
    """Wait until a node has applied what the owner has."""
    while site.replica.follower.at.sequence < len(site.shared.records):
        assert not site.opening.done(), site.opening
        await owner.heartbeat()


async def test_the_log_shows_neither_payloads_nor_names(sites: list[Site]) -> None:
    one, two = sites
    await one.database.subscriber(b"device-7", b"plant/boiler")
    await one.database.append(message(b"plant/boiler", SECRET))
    log = b"".join(one.shared.records)
    assert not any(word in log for word in (SECRET, b"device-7", b"plant"))
    await follows(one, two)
    await one.crash()
    await two.take_over()
    assert [entry.payload for entry in await two.database.history()] == [SECRET]


async def test_a_new_replica_opens_again(sites: list[Site]) -> None:
    """It was made before it knew whose replica it is."""
    one, two = sites
    await one.database.append(message(b"t", SECRET))
    await follows(one, two)
    await two.stop()
    two.start()
    await one.database.append(message(b"t", SECRET))
    await follows(one, two)
    await one.crash()
    await two.take_over()
    assert len(await two.database.history()) == 2
    assert await two.replica.check() == []


async def test_a_node_without_keys_says_which_one_it_needs(
    sites: list[Site], tmp_path: Path
) -> None:
    late = Site("late", tmp_path, sites[0].shared)
    with pytest.raises(SealKeyMissing, match=f"{OLD.id!r}.*seal_key_file"):
        await late.start()


async def test_a_node_with_another_key_of_this_id_is_refused(
    sites: list[Site], tmp_path: Path
) -> None:
    late = Site("late", tmp_path, sites[0].shared)
    late.keyring = Keyring([Key(OLD.id, OTHER.secret)])
    with pytest.raises(SealKeyWrong, match="other nodes have another key"):
        await late.start()


async def test_a_node_that_lacks_a_new_key_waits_for_it(sites: list[Site]) -> None:
    one, two = sites
    await follows(one, two)
    await one.replica.disk.encrypt_with(BOTH)
    await one.database.append(message(b"t", SECRET))
    while f"{NEW.id!r} is missing" not in two.replica.trouble:
        await one.heartbeat()
        await asyncio.sleep(MOMENT_S)
    await two.replica.disk.encrypt_with(BOTH)
    await follows(one, two)
    await one.database.append(message(b"t", SECRET))
    await follows(one, two)


async def test_a_batch_that_the_disk_did_not_take_is_the_same_record_again(
    sites: list[Site], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = sites
    log_it = one.replica._log_behind

    def fail(*arguments: object) -> None:
        log_it(*arguments)  # type: ignore[arg-type]
        monkeypatch.undo()
        raise StoreFull("the disk is full")

    monkeypatch.setattr(one.replica, "_log_behind", fail)
    batch = Batch([Entry(1, b"t", SECRET, 1)], [], 5)
    with pytest.raises(StoreFull):
        await one.database.commit(batch)
    await one.database.commit(batch)
    assert len(one.shared.records) == 2


def test_an_encrypted_record_opens_only_in_its_place() -> None:
    batch = Batch([], [], 5, [SECRET])
    first, second = (list(pack(batch, at * 16, b"m" * 8, 60, BOTH)) for at in (b"a", b"b"))
    assert len(first) > 1
    assert unpack(first, BOTH) == batch
    with pytest.raises(SealKeyWrong):
        unpack([second[0], *first[1:]], BOTH)
