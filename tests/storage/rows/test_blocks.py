"""The encoding of history blocks: round trips, size limits, rewriting and detection of damage."""

from contextlib import suppress

import pytest

from storage.api import BLOCK_BYTES_MAX, BLOCK_ENTRIES_MAX, RETAINED, Entry
from storage.rows import blocks
from storage.rows.blocks import (
    Block,
    Damage,
    decode_message,
    encode_block,
    encode_message,
    encode_sparse,
)

ENTRIES = [
    Entry(1001, b"a/b", b"one", 1, 0, b"publisher"),
    Entry(1002, b"a/b", b"", 2, RETAINED, b""),
    Entry(1003, b"publisher", b"\xff\x00" * 20, 1, 0, b"publisher"),
    Entry(1004, b"c", b"x" * 300, 1, RETAINED, b"other", 1 << 40, b"\x01\x02"),
    Entry(1005, b"c", b"y", 0, 0, b"other", 0, b"\x26" * 70_000),
    Entry(1006, b"\xf0\x9f\x8c\x8a" * 10_000, b"z", 2, 0, b"", 7),
]
FIRST = ENTRIES[0].offset
RAW = encode_block(ENTRIES, 0, 1_700_000_000_000).raw
SMALL = encode_block(ENTRIES[:4], 0, 1_700_000_000_000).raw


def read(raw: bytes, first: int = FIRST) -> list[Entry | None]:
    """Decode all entries, with None for a damaged entry. Raises Damage for an unreadable block."""
    block = Block(first, raw)
    found: list[Entry | None] = []
    for position in range(block.count):
        try:
            found.append(block.entry(position))
        except Damage:
            found.append(None)
    return found


def test_a_block_gives_back_what_was_put_in() -> None:
    block = Block(FIRST, RAW)
    assert read(RAW) == ENTRIES
    assert (block.first, block.last, block.stored_ms) == (1001, 1006, 1_700_000_000_000)
    assert block.positions().keys() == {entry.topic for entry in ENTRIES}
    assert block.last_promised(range(5)) == {b"a/b": 1002, b"publisher": 1003, b"c": 1004}


@pytest.mark.parametrize(
    "lengths",
    [[9], [1, 2, 3], [9] * 70 + [10], [9] * 99 + [265], [254] * 50 + [256] * 50, [2] * 40 + [0]],
    ids=["equal", "mixed", "runs", "same low byte", "long", "empty"],
)
@pytest.mark.parametrize("step", [1, 2], ids=["dense", "sparse"])
def test_each_entry_can_be_picked_whatever_the_lengths_of_the_names(lengths, step):
    entries = []
    for n in range(1, BLOCK_ENTRIES_MAX, step):
        length = lengths[n % len(lengths)]
        topic = (b"%03d" % n).rjust(length, b"\x09")[-length:] if length else b""
        entries.append(Entry(n, topic, bytes(n % 300), 1, 0, b"backend%d" % (n // 200)))
    block = Block(1, encode_sparse(1, entries[-1].offset, entries, 0))
    assert [block.pick(block.position_of(entry.offset)) for entry in entries] == entries
    assert block.position_of(0) is block.position_of(BLOCK_ENTRIES_MAX) is None


def test_picking_an_entry_does_not_walk_over_topics_of_equal_length(monkeypatch):
    entries = [Entry(n, b"f/%04d" % n, b"x", 1, 0, b"backend") for n in range(1, 501)]
    walked, walk = [], blocks._walk
    monkeypatch.setattr(blocks, "_walk", lambda *given: walked.append(given[2]) or walk(*given))
    assert Block(1, encode_block(entries, 0, 0).raw).pick(499) == entries[499]
    assert sum(walked) <= 5


def test_a_block_ends_at_its_limits_and_has_one_entry_at_least() -> None:
    many = [Entry(n, b"t", b"p", 1) for n in range(1, BLOCK_ENTRIES_MAX + 2)]
    assert encode_block(many, 0, 0).taken == BLOCK_ENTRIES_MAX
    assert encode_block(many, BLOCK_ENTRIES_MAX, 0).taken == 1
    half = bytes(BLOCK_BYTES_MAX // 2)
    large = [Entry(n, b"t", half, 1) for n in range(1, 4)]
    assert encode_block(large, 0, 0).taken == 2
    huge = [Entry(1, b"t", bytes(BLOCK_BYTES_MAX + 1), 1), Entry(2, b"t", b"", 1)]
    assert encode_block(huge, 0, 0).taken == 1


def test_an_empty_block_is_small_however_many_offsets_it_covers() -> None:
    raw = encode_sparse(7, 10**12, (), 5)
    assert len(raw) == 27
    block = Block(7, raw)
    assert (block.last, block.count, block.stored_ms, block.positions()) == (10**12, 0, 5, {})
    with pytest.raises(Damage):
        Block(8, raw)


def test_a_rewritten_block_keeps_offsets_and_drops_the_names_of_removed_entries() -> None:
    raw = Block(FIRST, RAW).keeping([1, 3])
    assert read(raw) == [ENTRIES[1], ENTRIES[3]]
    assert raw == encode_sparse(1001, 1006, read(raw), 1_700_000_000_000)
    assert b"publisher" not in raw
    assert read(Block(FIRST, raw).keeping([1])) == [ENTRIES[3]]


def test_rewriting_a_block_does_not_hide_a_damaged_body() -> None:
    assert read(Block(FIRST, SMALL[:-1] + b"?").keeping([0, 3])) == [ENTRIES[0], None]


def test_the_topics_of_a_block_are_those_of_its_entries_without_origins() -> None:
    assert set(Block(FIRST, encode_block(ENTRIES[:2], 0, 0).raw).positions()) == {b"a/b"}


@pytest.mark.parametrize("bit", range(8))
def test_a_flipped_bit_damages_one_entry_or_the_block(bit: int) -> None:
    bodies_at = SMALL.index(b"one")
    for at in range(len(SMALL)):
        spoiled = bytearray(SMALL)
        spoiled[at] ^= 1 << bit
        if at < bodies_at:
            with pytest.raises(Damage):
                read(bytes(spoiled))
            continue
        found = read(bytes(spoiled))
        wrong = [n for n, entry in enumerate(found) if entry != ENTRIES[n]]
        assert [found[n] for n in wrong] == [None]


@pytest.mark.parametrize("length", [*range(0, len(SMALL), 7), len(SMALL) - 1])
def test_a_block_that_was_cut_gives_no_wrong_entry(length: int) -> None:
    try:
        found = read(SMALL[:length])
    except Damage:
        return
    assert found != ENTRIES[:4]
    assert all(entry in (None, ENTRIES[n]) for n, entry in enumerate(found))


@pytest.mark.parametrize("first", [0, 1, FIRST - 1, FIRST + 1, FIRST + (1 << 31)])
def test_a_block_that_was_moved_to_another_offset_is_damaged(first: int) -> None:
    with pytest.raises(Damage):
        read(SMALL, first)


def test_bodies_that_changed_places_are_damaged() -> None:
    twins = [Entry(1, b"t", b"aaaa", 1), Entry(2, b"t", b"bbbb", 1), Entry(3, b"t", b"aaaa", 1)]
    raw = encode_block(twins, 0, 0).raw
    assert read(raw[:-12] + b"bbbb" + b"aaaa" + raw[-4:], 1) == [None, None, twins[2]]


def test_a_single_message_round_trips_and_damage_never_alters_it_silently() -> None:
    for entry in ENTRIES:
        assert decode_message(encode_message(entry)) == entry._replace(offset=0)
        assert encode_message(entry, 9) == encode_block([entry._replace(offset=0)], 0, 9).raw
    raw = encode_message(ENTRIES[0])
    for at in range(len(raw)):
        spoiled = bytearray(raw)
        spoiled[at] ^= 0x20
        with suppress(Damage):
            assert decode_message(bytes(spoiled)) == ENTRIES[0]._replace(offset=0)
