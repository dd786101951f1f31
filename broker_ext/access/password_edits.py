"""Adds, changes and deletes the users of a password file, for `passwd` and the admin API.

A lock lets only one process edit a file at a time. Comments and the lines of other users are kept.
The file is replaced atomically where possible.
"""

import errno
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from pwdlib.hashers.argon2 import Argon2Hasher

from broker_ext.access.hashes import quick_hash
from broker_ext.config.text_files import BLANKS, read_text
from storage.system.files import sync_file, write_file
from storage.system.paths import exists
from storage.system.platform import native

GENERATED_BYTES: Final = 16
"""A generated password has 128 random bits, so it cannot be guessed even with a fast hash."""
FIELD_BYTES_MAX: Final = 65_535
"""The longest user name or password in a CONNECT."""

_NOT_REPLACEABLE: Final = (errno.EBUSY, errno.EROFS, errno.EACCES, errno.EPERM)
_HASHED_USER: Final = re.compile(r"[^\s#:][^:]*:\s*\$[\w-]+\$")
_ANY_USER: Final = re.compile(r"[^:]+:(\S|$)")
"""Unlike a line of YAML, a user's line has no space after the colon, whatever the hash is."""


def shown_name(user: str) -> str:
    """Quote a user name for an error, without the password of ``user:password`` (P13)."""
    name, colon, _ = user[:100].partition(":")
    return repr(f"{name}:..." if colon else name)


def check_name(user: str) -> None:
    """Raise ValueError unless a password file can hold a user name."""
    if not user or user != user.strip() or not user.isprintable() or user[0] == "#" or ":" in user:
        raise ValueError(
            f"{shown_name(user)} is not a valid user name: a name must be printable and not "
            "empty, and must not contain ':', begin with '#', or begin or end with a "
            "space"
        )
    if len(user.encode()) > FIELD_BYTES_MAX:
        raise ValueError(f"a user name has at most {FIELD_BYTES_MAX:,} bytes")


def generate_password() -> tuple[str, str]:
    """Return a random password, and its hash, which is quick to verify."""
    password = secrets.token_hex(GENERATED_BYTES)
    return password, quick_hash(password.encode())


def slow_hash(password: str) -> str:
    """Return an Argon2 hash, which also protects a password that a person has chosen."""
    return Argon2Hasher().hash(password)


class PasswordLines:
    """The lines of a password file, while it is edited."""

    def __init__(self, text: str) -> None:
        self._lines = text.splitlines()
        self._hashes: dict[str, str | None] = {}
        """The new hash of each changed user, or None for a deleted user."""
        self._users = set(map(_user_of, self._lines))

    def __contains__(self, user: str) -> bool:
        return self._hashes[user] is not None if user in self._hashes else user in self._users

    def set(self, user: str, hashed: str) -> None:
        """Add a user, or replace its hash. The name has passed ``check_name``."""
        self._hashes[user] = hashed

    def delete(self, user: str) -> bool:
        """Delete a user, and return whether the user existed."""
        if user not in self:
            return False
        self._hashes[user] = None
        return True

    def changed_text(self) -> str | None:
        """Return the new content of the file, or None if nothing has changed."""
        if not self._hashes:
            return None
        lines = [line for line in self._lines if _user_of(line) not in self._hashes]
        lines += [f"{user}:{hashed}" for user, hashed in self._hashes.items() if hashed]
        return "".join(f"{line}\n" for line in lines)


def _user_of(line: str) -> str | None:
    user = line.partition(":")[0].strip(BLANKS)
    return user if user and not user.startswith("#") else None


@contextmanager
def editing(file: Path) -> Iterator[PasswordLines]:
    """Yield the lines of a file, and save them if the caller has changed them. Blocks.

    A missing file is created. Raises ValueError, which names the file.
    """
    file = file.resolve()  # replace the target of a symbolic link, not the link
    try:
        with native.edit_lock(file):
            before = read_text(file) if exists(file) else ""
            _must_be_password_file(file, before)
            lines = PasswordLines(before)
            yield lines
            if (text := lines.changed_text()) is not None:
                _save(file, text.encode())
    except OSError as error:
        raise ValueError(f"{file}: {error.strerror}") from error


def _must_be_password_file(file: Path, text: str) -> None:
    """Raise ValueError for another kind of file, such as a configuration, an ACL or a key file.

    A password file may have bad lines, because editing the file is how they are repaired.
    """
    lines = text.splitlines()
    if any(map(_HASHED_USER.match, lines)):
        return
    for number, line in enumerate(lines, start=1):
        content = line.strip(BLANKS)
        if content and not content.startswith("#") and not _ANY_USER.match(content):
            raise ValueError(f"{file} is not a password file: line {number} is not user:hash")


def _save(file: Path, content: bytes) -> None:
    try:
        write_file(file, content)
    except OSError as error:
        if error.errno not in _NOT_REPLACEABLE or not exists(file):
            raise
        _overwrite(file, content)


def _overwrite(file: Path, content: bytes) -> None:
    """Write a file in place, in such a way that a reader never finds it empty.

    This is the fallback for a file that cannot be replaced, because it is mounted into a container
    on its own, or because its directory is not writable.

    Blank lines fill any difference in size. A growing file is padded before it is overwritten, so a
    full disk leaves the old users intact.
    """
    with file.open("r+b") as opened:
        size = opened.seek(0, os.SEEK_END)
        opened.write(b"\n" * max(len(content) - size, 0))
        opened.flush()
        opened.seek(0)
        opened.write(content.ljust(size, b"\n"))
        opened.truncate(len(content))
    sync_file(file)
