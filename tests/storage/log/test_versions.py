"""Versions of records and heartbeats. RECORD_1 and HEARTBEAT_1 were encoded by version 0.1.0.

A ``Host`` is a cluster node, and ``SharedLog`` replaces NATS with a log in memory.
"""

import lz4.block
import msgspec
import pytest

from storage import api
from storage.api.errors import StoreUnusable
from storage.log.heartbeats import VERSION, Heartbeat, PeerNodes, read_heartbeat
from storage.log.records import pack, read_head, unpack
from storage.rows import meta
from tests.storage.log.shared import Host, SharedLog

RECORD_1 = bytes.fromhex(
    "0100000000000000000000000000000000006d6d6d6d6d6d6d6d2edb29e5145105b377522fbcaef331f16500"
    "0000fb1b930691c405626c6f636b92920284ab636f6e73756d65725f696401ab696e6361726e6174696f6ec4"
    "10610100f60ea6637572736f7202a6636c61696d739193039195040501000000920c813b00506f6ec40177"
)
HEARTBEAT_1 = bytes.fromhex("9aa161c4016d0703c292a16801c4016ba162a377687909")


def decoded(fragment):
    """Decode a record's body. Equal bodies may differ in MessagePack's choice of map header."""
    return msgspec.msgpack.decode(lz4.block.decompress(fragment))


def test_a_released_record_is_read():
    claim = api.Claim(3, (api.Delivery(4, 5, 1),))
    ops = [api.Advance(1, b"a" * 16, cursor=2, claims=[claim]), api.DropWill(b"w")]
    assert read_head(RECORD_1).store_format == 12
    assert unpack([RECORD_1]) == api.Batch([], ops, 6, [b"block"])


def test_format_2_adds_only_the_store_format():
    (record,) = pack(unpack([RECORD_1]), bytes(16), b"m" * 8, 4096)
    assert record[:26] == b"\2" + RECORD_1[1:26]
    assert record[42:44] == meta.FORMAT.to_bytes(2, "big")
    assert decoded(record[44:]) == decoded(RECORD_1[42:])


async def test_records_of_a_newer_store_format_are_refused_by_name(tmp_path, monkeypatch):
    shared = SharedLog()
    with monkeypatch.context() as patch:
        patch.setattr(meta, "FORMAT", 99)
        shared.records += pack(api.Batch([], [], 5, [b"unknown"]), bytes(16), b"m" * 8, 4096)
    with pytest.raises(StoreUnusable, match="record 1 is of store format 99"):
        await Host("one", tmp_path, shared).start()


@pytest.mark.parametrize(("added", "version"), [([], 1), ([VERSION + 1, "no serial"], VERSION + 1)])
def test_the_common_fields_of_a_heartbeat_of_another_version_are_read(added, version):
    said = msgspec.msgpack.encode([*msgspec.msgpack.decode(HEARTBEAT_1), *added])
    assert read_heartbeat(said) == Heartbeat(
        "a", b"m", 7, 3, False, ("h", 1), b"k", "b", "why", 9, version
    )


def test_duplicate_and_reordered_heartbeats_are_ignored():
    others = PeerNodes("b")
    counted = [n for n in (1, 1, 3, 2, 3, 4) if others.is_new(Heartbeat("a", b"m", 0, serial=n))]
    assert counted == [1, 3, 4]
