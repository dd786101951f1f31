"""A fleet that returns before its backlogs are indexed decodes their blocks once for all.

The filter index lists the stored messages of each filter. New blocks enter the index later, so
until then a reader has to search the blocks themselves.
"""

import pytest

from storage.engine.reads.block_ranges import SHARED_BLOCKS_MAX
from storage.rows import blocks
from tests.storage.engine.fleet import db, devices  # noqa: F401
from tests.storage.harness import matching, message

# ruff: noqa: F811 - the fixture is imported

DEVICES = 40
ROUNDS = SHARED_BLOCKS_MAX + 8


@pytest.mark.thorough
async def test_later_returns_decode_no_block(db, monkeypatch):
    ids = await devices(db, DEVICES, b"f/%d/#", offline=True)
    sent = []
    for _ in range(ROUNDS):
        sent += await db.append(*(message(b"f/%d/x" % n, b"%d" % n) for n in ids))
    split, decoded = blocks._split, []
    monkeypatch.setattr(blocks, "_split", lambda names: decoded.append(names) or split(names))
    for place, n in enumerate(ids):
        name = b"f/%d/#" % n
        found = await db.store.read(
            0, matching(name), filters=[name], subscribed=True, entries_max=512, bytes_max=1 << 20
        )
        assert [entry for entry, _ in found.entries] == sent[place::DEVICES]
    assert ROUNDS <= len(decoded) <= 2 * ROUNDS
