"""Nodes whose stores are encrypted: what the log shows, and what a node without the key does.

A ``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory.
"""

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
from tests.storage.log.shared import MOMENT_S, Host, SharedLog

SECRET = b"the boiler is at 90 degrees"


@pytest.fixture
async def hosts(tmp_path: Path) -> AsyncIterator[list[Host]]:
    """Two nodes with the older key; the first one owns the log."""
    shared = SharedLog()
    found = [Host(name, tmp_path, shared) for name in ("one", "two")]
    for host in found:
        host.keyring = Keyring([OLD])
        host.start()
    await found[0].take_over()
    for host in found:
        await host.listens()
    yield found
    for host in found:
        await host.stop()


async def follows(owner: Host, host: Host) -> None:
    """Wait until a node has applied what the owner has."""
    while host.replica.follower.at.sequence < len(host.shared.records):
        assert not host.opening.done(), host.opening
        await owner.heartbeat()


async def test_the_log_shows_neither_payloads_nor_names(hosts: list[Host]) -> None:
    one, two = hosts
    await one.database.subscriber(b"device-7", b"plant/boiler")
    await one.database.append(message(b"plant/boiler", SECRET))
    log = b"".join(one.shared.records)
    assert not any(word in log for word in (SECRET, b"device-7", b"plant"))
    await follows(one, two)
    await one.crash()
    await two.take_over()
    assert [entry.payload for entry in await two.database.history()] == [SECRET]


async def test_a_new_replica_opens_again(hosts: list[Host]) -> None:
    """The replica's database was created before the node knew the cluster's identity."""
    one, two = hosts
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
    hosts: list[Host], tmp_path: Path
) -> None:
    late = Host("late", tmp_path, hosts[0].shared)
    with pytest.raises(SealKeyMissing, match=f"{OLD.id!r}.*seal_key_file"):
        await late.start()


async def test_a_node_with_another_key_of_this_id_is_refused(
    hosts: list[Host], tmp_path: Path
) -> None:
    late = Host("late", tmp_path, hosts[0].shared)
    late.keyring = Keyring([Key(OLD.id, OTHER.secret)])
    with pytest.raises(SealKeyWrong, match="other nodes have another key"):
        await late.start()


async def test_a_node_that_lacks_a_new_key_waits_for_it(hosts: list[Host]) -> None:
    one, two = hosts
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


async def test_retrying_a_batch_after_a_disk_failure_adds_no_second_record(
    hosts: list[Host], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, _ = hosts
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


def test_an_encrypted_record_decrypts_only_at_its_place_in_the_log() -> None:
    batch = Batch([], [], 5, [SECRET])
    first, second = (list(pack(batch, at * 16, b"m" * 8, 60, BOTH)) for at in (b"a", b"b"))
    assert len(first) > 1
    assert unpack(first, BOTH) == batch
    with pytest.raises(SealKeyWrong):
        unpack([second[0], *first[1:]], BOTH)
