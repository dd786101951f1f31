"""An LMDB store of a system with another word size only looks damaged, so no repair empties it."""

import mmap
import sys

import pytest

from broker_ext.testing import BackgroundBroker
from tests.support.processes import run

pytestmark = [
    pytest.mark.unix_socket,
    pytest.mark.thorough,
    pytest.mark.skipif(sys.maxsize < 1 << 32, reason="imitates a system with 32 bits"),
]


def store_with_headers(data, change):
    with BackgroundBroker(data=data, store="lmdb") as running:
        running.publish("state", b"on", retain=True)
    file, size = data / "history.mdb", mmap.PAGESIZE
    content = file.read_bytes()
    file.write_bytes(
        change(content[:size]) + change(content[size : 2 * size]) + content[2 * size :]
    )
    return file


def test_a_store_of_32_bits_is_refused_and_kept(tmp_path):
    file = store_with_headers(tmp_path, lambda page: page[:4] + page[8:] + bytes(4))
    before = file.read_bytes()
    for words in "check", "check --repair --force", "serve --store lmdb --bind 127.0.0.1:0":
        ended = run(*words.split(), "--data", str(tmp_path))
        assert (ended.code, "migrate --from lmdb --to sqlite" in ended.err) == (1, True)
    assert file.read_bytes() == before


def test_a_destroyed_header_is_still_repaired(tmp_path):
    store_with_headers(tmp_path, lambda page: bytes(len(page)))
    assert run("check", "--repair", "--data", str(tmp_path)).code == 0
    assert run("check", "--data", str(tmp_path)).code == 0
