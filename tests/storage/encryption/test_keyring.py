"""Key files, key variables and the cipher. No error or repr may reveal a key."""

import base64
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from storage.api.errors import KeysUnusable
from storage.encryption.cipher import HEAD
from storage.encryption.keys import Key, Keyring, add_key, looks_like_a_key, read_keys
from storage.encryption.xaes import Xaes

ONE = base64.b64encode(bytes(range(32))).decode()
TWO = base64.b64encode(bytes(range(32, 64))).decode()


def key_file(path: Path, text: str, mode: int = 0o600) -> Path:
    file = path / "keys"
    file.write_text(text)
    file.chmod(mode)
    return file


def test_the_first_key_of_a_file_is_the_current_one(tmp_path: Path) -> None:
    text = f"# keys\n\n2026-11 {ONE}  # since November\n2025 {TWO}\n"
    ring = read_keys(file=key_file(tmp_path, text))
    assert ring is not None
    assert ring.current.id == "2026-11"
    assert ring.current.secret == bytes(range(32))
    assert ring.get("2025") is not None
    assert ring.get("2024") is None


def test_an_environment_variable_has_comma_separated_keys() -> None:
    ring = read_keys(variable="KEYS", environment={"KEYS": f"a {ONE}, b {TWO}"})
    assert ring is not None
    assert ring.current.id == "a"
    assert ring.get("b") is not None


def test_no_keys_are_no_keyring() -> None:
    assert read_keys() is None


@pytest.mark.parametrize("mode", [0o604, 0o606, 0o620, 0o644, 0o666, 0o601])
def test_a_key_file_that_others_may_use_is_refused(tmp_path: Path, mode: int) -> None:
    with pytest.raises(KeysUnusable, match="chmod 600"):
        read_keys(file=key_file(tmp_path, f"a {ONE}\n", mode))


@pytest.mark.parametrize("mode", [0o600, 0o400, 0o640, 0o440])
def test_a_key_file_may_be_read_by_its_group(tmp_path: Path, mode: int) -> None:
    assert read_keys(file=key_file(tmp_path, f"a {ONE}\n", mode)) is not None


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "0 keys"),
        ("# none\n", "0 keys"),
        (ONE, "line 1 is not a key id"),
        (f"a {ONE}\n{TWO}\n", "line 2 is not a key id"),
        (f"a {ONE[:-4]}\n", "line 1 is not the base64"),
        (f"a {ONE[:-2]}!=\n", "line 1 is not the base64"),
        (f"a {ONE}\na {TWO}\n", "id of line 2 appears twice"),
        (f"a {ONE}\nb {ONE}\n", "key of line 2 appears twice"),
        (f"ä {ONE}\n", "line 1 is not a key id"),
        (f"{ONE} a\n", "line 1 is not a key id"),
        ("a" * 70_000, "more than 65536 bytes"),
    ],
)
@pytest.mark.promise("P13")
def test_a_malformed_key_file_is_refused_without_quoting_a_key(
    tmp_path: Path, text: str, why: str
) -> None:
    with pytest.raises(KeysUnusable) as caught:
        read_keys(file=key_file(tmp_path, text))
    assert why in str(caught.value)
    assert ONE[:8] not in f"{caught.value} {caught.value!r} {caught.value.__cause__!r}"


def test_a_missing_key_file_or_variable_gives_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(KeysUnusable, match="No such file"):
        read_keys(file=tmp_path / "nothing")
    with pytest.raises(KeysUnusable, match="Is a directory"):
        read_keys(file=tmp_path)
    with pytest.raises(KeysUnusable, match="no such environment variable"):
        read_keys(variable="NOTHING", environment={})


def test_a_key_shows_nothing_but_its_id() -> None:
    key = Key("2026", b"secret-secret-secret-secret-1234")
    for shown in (key, Keyring([key])):
        assert "2026" in repr(shown)
        assert "secret" not in f"{shown!r} {shown}"
    with pytest.raises(TypeError):
        pickle.dumps(key)


def test_a_cipher_shows_nothing_of_its_key() -> None:
    xaes = Xaes(Key("2026", b"secret-secret-secret-secret-1234"), 1)
    assert "secret" not in f"{xaes!r} {vars(xaes)}"


def test_a_new_key_is_put_first_and_the_others_stay(tmp_path: Path) -> None:
    file = tmp_path / "etc" / "keys"
    add_key(file, "one")
    assert file.stat().st_mode & 0o777 == 0o600
    assert file.parent.stat().st_mode & 0o777 == 0o700
    first = read_keys(file=file)
    add_key(file, "two")
    second = read_keys(file=file)
    assert first is not None
    assert second is not None
    assert (first.current.id, second.current.id) == ("one", "two")
    kept = second.get("one")
    assert kept is not None
    assert kept.secret == first.current.secret != second.current.secret
    with pytest.raises(KeysUnusable, match="already"):
        add_key(file, "one")
    with pytest.raises(KeysUnusable, match="key id"):
        add_key(file, "a b")


def test_looks_like_a_key_distinguishes_keys_from_paths_and_names() -> None:
    assert looks_like_a_key(ONE)
    assert looks_like_a_key(ONE.rstrip("="))
    assert looks_like_a_key(f"2026-11 {TWO}")
    assert looks_like_a_key("00" * 32)
    assert not looks_like_a_key("/etc/amqtt-durable/keys")
    assert not looks_like_a_key("AMQTT_DURABLE_KEYS")


@pytest.mark.parametrize(
    ("key", "nonce", "bound", "encrypted"),
    [
        (
            b"\x01" * 32,
            b"ABCDEFGHIJKLMNOPQRSTUVWX",
            b"",
            "ce546ef63c9cc60765923609b33a9a1974e96e52daf2fcf7075e2271",
        ),
        (
            b"\x03" * 32,
            b"ABCDEFGHIJKLMNOPQRSTUVWX",
            b"c2sp.org/XAES-256-GCM",
            "986ec1832593df5443a179437fd083bf3fdb41abd740a21f71eb769d",
        ),
    ],
)
def test_the_cipher_is_xaes_256_gcm(key: bytes, nonce: bytes, bound: bytes, encrypted: str) -> None:
    """The vectors of https://c2sp.org/XAES-256-GCM."""
    value = HEAD.pack(0xFF, 1, 1, nonce[:12], nonce[12:]) + bytes.fromhex(encrypted)
    assert Xaes(Key("vector", key), 1).try_decrypt(value, bound) == b"XAES-256-GCM"


def test_nonces_are_unique_across_rows() -> None:
    key = Key("a", bytes(32))
    nonces = {Xaes(key, 1).encrypt(b"x", b"")[4:28] for _ in range(5)}
    xaes = Xaes(key, 1)
    nonces |= {xaes.encrypt(b"x", b"")[4:28] for _ in range(35)}
    assert len(nonces) == 40
    assert len({nonce[:12] for nonce in nonces}) == 5 + 1


def test_nonces_are_unique_across_threads() -> None:
    xaes = Xaes(Key("a", bytes(32)), 1)
    with ThreadPoolExecutor(4) as pool:
        found = list(
            pool.map(lambda _: [xaes.encrypt(b"x", b"")[4:28] for _ in range(2500)], range(4))
        )
    assert len({nonce for some in found for nonce in some}) == 10_000


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["\r\n", "\r", " \t\n \n", "\xa0\n"])
def test_a_key_file_is_read_however_an_editor_saved_it(tmp_path, encoding, end):
    file = key_file(tmp_path, "")
    file.write_bytes(f"a\t{ONE}{end}# März{end}  b  {TWO}".encode(encoding))
    assert read_keys(file=file).current.secret == bytes(range(32))
    add_key(file, "c")
    ring = read_keys(file=file)
    assert ring.get("a").secret + ring.get("b").secret == bytes(range(64))


def test_a_key_file_of_a_newer_version_is_refused_by_name(tmp_path):
    file = tmp_path / "keys"
    add_key(file, "a")
    file.write_text("a line of tomorrow\n" + file.read_text().replace("version 1", "version 2"))
    with pytest.raises(KeysUnusable, match="key file version 2"):
        read_keys(file=file)


@pytest.mark.parametrize("text", ["listeners:\n  default: {}\n", "bind: here\n", "ann:$7$101$ab\n"])
def test_a_key_is_not_added_to_a_file_of_another_kind(tmp_path: Path, text: str) -> None:
    file = key_file(tmp_path, text, 0o644)
    with pytest.raises(KeysUnusable, match="it is not a key file"):
        add_key(file, "new")
    assert file.read_text() == text
