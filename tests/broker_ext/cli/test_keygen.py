"""`keygen` adds a key, and loses no other key or file."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial

from typer.testing import CliRunner

from broker_ext.cli import app
from storage.encryption.keys import add_key, read_keys


def test_a_symbolic_link_and_a_draft_are_kept(tmp_path):
    file, link, draft = tmp_path / "keys", tmp_path / "link", tmp_path / "keys.new"
    add_key(file, "old")
    link.symlink_to(file)
    draft.write_text("a draft")
    assert CliRunner().invoke(app, ["keygen", str(link), "--id", "new"]).exit_code == 0
    assert link.is_symlink()
    assert repr(read_keys(file=file)) == "Keyring(new, old)"
    assert draft.read_text() == "a draft"


def test_concurrent_calls_keep_all_keys(tmp_path):
    ids = [f"key-{number}" for number in range(8)]
    with ThreadPoolExecutor(len(ids)) as threads:
        list(threads.map(partial(add_key, tmp_path / "keys"), ids))
    assert all(map(read_keys(file=tmp_path / "keys").get, ids))
