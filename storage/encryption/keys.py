"""The keys that databases are encrypted with, and their files.

A key has 32 secret bytes and an id, which is no secret and is stored in the database. Keys are read
from a file or from an environment variable, a line each:

    # the first one encrypts, the others only decrypt what they encrypted
    2026-11 qkqLS2cmR3A0cBWJCcAXMmzOxnCmjqPGKMlRzQcqYOY=
    2025-03 9mTI9FpX2OdTTvFzUj0rUBnfO9HPnLKSxJkVPEEyc4A=
    # amqtt-durable key file version 1

The version line may stand anywhere, and a file without one has version 1. It is a comment, so that
earlier releases can read the file.

In a variable a comma may stand for the end of a line. Others must not be able to read the file, and
its group must not be able to write it.

Errors and ``repr`` show only a key's id, never its secret (P13).
"""

import base64
import binascii
import os
import re
import secrets
import stat
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import webencodings

from storage.api.errors import KeysUnusable
from storage.system.files import make_directory, write_file
from storage.system.paths import exists
from storage.system.platform import native

KEY_BYTES: Final = 32
"""AES-256."""

FILE_BYTES_MAX: Final = 65_536
KEYS_MAX: Final = 256

VERSION: Final = 1
_VERSION_LINE: Final = "# amqtt-durable key file version "

_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_BASE64: Final = re.compile(r"[A-Za-z0-9+/_-]{43}=?")
_HEX: Final = re.compile(r"[0-9A-Fa-f]{64}")


class Key:
    """A key. Its ``repr`` has no secret, and it cannot be pickled by mistake."""

    __slots__ = ("id", "secret")

    def __init__(self, key_id: str, secret: bytes) -> None:
        assert len(secret) == KEY_BYTES, "a key has 32 bytes"
        self.id = key_id
        self.secret = secret

    def __repr__(self) -> str:
        return f"Key({self.id!r})"

    def __reduce__(self) -> str:
        raise TypeError("a key is not to be pickled")


class Keyring:
    """Keys by id. New rows are encrypted with the first one, ``current``."""

    __slots__ = ("_keys", "current")

    def __init__(self, keys: Iterable[Key]) -> None:
        self._keys = {key.id: key for key in keys}
        self.current = next(iter(self._keys.values()))

    def __repr__(self) -> str:
        return f"Keyring({', '.join(self._keys)})"

    def get(self, key_id: str) -> Key | None:
        """Return the key of an id, or None."""
        return self._keys.get(key_id)


def read_keys(
    *, file: Path | None = None, variable: str = "", environment: Mapping[str, str] = os.environ
) -> Keyring | None:
    """Read the keys from a file or an environment variable. Returns None if neither is given.

    Raises KeysUnusable.
    """
    if file is not None:
        return _read(file)[1]
    if not variable:
        return None
    text = environment.get(variable)
    if text is None:
        raise KeysUnusable(f"${variable}", "there is no such environment variable")
    return _parse(text.replace(",", "\n"), f"${variable}")


def _read(file: Path) -> tuple[str, Keyring]:
    """Return the text and the keys of a key file. Raises KeysUnusable.

    The permissions are judged last, so that nobody is advised to change those of another file.
    """
    try:
        with file.open("rb") as opened:
            mode = os.fstat(opened.fileno()).st_mode
            if not stat.S_ISREG(mode):
                raise KeysUnusable(str(file), "it is not a file")
            why_not_private = native.why_not_private(opened.fileno())
            raw = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise KeysUnusable(str(file), error.strerror or "it cannot be read") from error
    if len(raw) > FILE_BYTES_MAX:
        raise KeysUnusable(str(file), f"it has more than {FILE_BYTES_MAX} bytes")
    try:
        text = webencodings.decode(raw, "utf-8", "strict")[0]
    except UnicodeDecodeError:
        raise KeysUnusable(str(file), "it is not UTF-8 text") from None
    keys = _parse(text, str(file))
    if why_not_private:
        raise KeysUnusable(str(file), why_not_private)
    return text, keys


def _parse(text: str, source: str) -> Keyring:
    """Parse the lines of a key file. Raises KeysUnusable, which never quotes a line."""
    stated = re.search(rf"{_VERSION_LINE}(\d{{1,9}})", text)
    if stated and int(stated[1]) > VERSION:
        reason = f"it has key file version {stated[1]}, which needs a newer amqtt-durable"
        raise KeysUnusable(source, reason)
    keys: list[Key] = []
    for number, line in enumerate(text.replace("\ufeff", "").splitlines(), start=1):
        fields = line.partition("#")[0].split()
        if not fields:
            continue
        if len(fields) != 2 or not _ID.fullmatch(fields[0]):
            reason = f"line {number} is not a key id and the base64 of its key"
            is_key_file = keys or stated or looks_like_a_key(text) or source.startswith("$")
            raise KeysUnusable(source, reason if is_key_file else f"it is not a key file: {reason}")
        secret = _decode(fields[1])
        if secret is None:
            reason = f"the key of line {number} is not the base64 of {KEY_BYTES} bytes"
            raise KeysUnusable(source, reason)
        if any(secrets.compare_digest(key.secret, secret) for key in keys):
            raise KeysUnusable(source, f"the key of line {number} appears twice")
        if any(key.id == fields[0] for key in keys):
            raise KeysUnusable(source, f"the key id of line {number} appears twice")
        keys.append(Key(fields[0], secret))
    if not 0 < len(keys) <= KEYS_MAX:
        raise KeysUnusable(source, f"it has {len(keys)} keys; there must be 1 to {KEYS_MAX}")
    return Keyring(keys)


def _decode(word: str) -> bytes | None:
    try:
        secret = base64.b64decode(word, validate=True)
    except binascii.Error, ValueError:
        return None
    return secret if len(secret) == KEY_BYTES else None


def looks_like_a_key(text: str) -> bool:
    """Return whether somebody wrote a key where the name of a file or a variable belongs."""
    return any(
        _BASE64.fullmatch(word) is not None or _HEX.fullmatch(word) is not None
        for word in text.replace(",", " ").split()
    )


def add_key(file: Path, key_id: str) -> None:
    """Generate a key, and add it as the first line of a key file. A missing file is created.

    The file is replaced atomically, and keeps its existing keys. Raises KeysUnusable.
    """
    if not _ID.fullmatch(key_id) or looks_like_a_key(key_id):
        raise KeysUnusable(str(file), "a key id must have 1 to 64 letters, digits, dots and dashes")
    secret = base64.b64encode(secrets.token_bytes(KEY_BYTES)).decode("ascii")
    target = Path(os.path.realpath(file))  # replace the target of a symbolic link, not the link
    try:
        make_directory(target.parent)
        with native.edit_lock(target):  # or a concurrent call would drop this key
            before = f"{_VERSION_LINE}{VERSION}\n"
            if exists(target):
                before, keys = _read(file)
                if keys.get(key_id) is not None:
                    raise KeysUnusable(str(file), f"it has a key {key_id} already")
            write_file(target, f"{key_id} {secret}\n{before}")
    except OSError as error:
        raise KeysUnusable(str(file), error.strerror or "it cannot be written") from error
