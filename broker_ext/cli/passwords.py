"""`passwd`: adds, changes and deletes the users of a password file.

Rule 1. A password comes from a terminal or from stdin, never from an argument, which every process
        of the machine can read.
Rule 2. The file is replaced as a whole, and one at a time; other lines stay as they are.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import typer
from pwdlib import PasswordHash
from pwdlib.hashers.argon2 import Argon2Hasher

from broker_ext.access.hashes import quick_hash
from broker_ext.admin.errors import CannotOperate
from broker_ext.config.text_files import BLANKS, read_text
from storage.system.files import write_file

GENERATED_BYTES: Final = 16
"""128 random bits, which no speed of the hash makes guessable."""


def set_password(file: Path, user: str) -> None:
    """Ask for a password and add the user, or change what the file has. Raises CannotOperate."""
    _check_name(user)
    hashed = PasswordHash((Argon2Hasher(),)).hash(_password(user))
    with _lines(file) as lines:
        is_new = not _drop(lines, {user})
        lines.append(f"{user}:{hashed}\n")
    typer.echo(f"{user} is {'added to' if is_new else 'changed in'} {file}")


def generate_passwords(file: Path, users: Sequence[str]) -> None:
    """Give each user a random password, and print ``user:password``. Raises CannotOperate."""
    for user in users:
        _check_name(user)
    made = {user: secrets.token_hex(GENERATED_BYTES) for user in users}
    with _lines(file) as lines:
        _drop(lines, made)
        for user, password in made.items():
            lines.append(f"{user}:{quick_hash(password.encode())}\n")
    typer.echo("\n".join(f"{user}:{password}" for user, password in made.items()))


def delete_user(file: Path, user: str) -> None:
    """Take a user out. Raises CannotOperate if there is none."""
    with _lines(file) as lines:
        if not _drop(lines, {user}):
            raise CannotOperate(f"{file} has no user {user!r}")
    typer.echo(f"{user} is deleted from {file}")


def _check_name(user: str) -> None:
    if not user or user != user.strip() or not user.isprintable() or user[0] == "#" or ":" in user:
        raise CannotOperate(f"{user!r} cannot stand in a password file: no ':', no '#' in front")


def _password(user: str) -> str:
    if sys.stdin.isatty():
        password: str = typer.prompt(
            f"Password of {user}", hide_input=True, confirmation_prompt=True, err=True
        )
    else:
        password = sys.stdin.readline().removeprefix("\ufeff").rstrip("\r\n")
    if not password:
        raise CannotOperate("there is no password: type one, or give it as a line on stdin")
    return password


@contextmanager
def _lines(file: Path) -> Iterator[list[str]]:
    """Yield the lines of a file, and save them when the caller has changed them."""
    file = file.resolve()  # a link stays one
    try:
        directory = os.open(file.parent, os.O_RDONLY)
        try:
            fcntl.flock(directory, fcntl.LOCK_EX)
            before = read_text(file) if file.exists() else ""
            lines = [f"{line}\n" for line in before.splitlines()]
            yield lines
            write_file(file, "".join(lines))
        finally:
            os.close(directory)
    except ValueError as error:
        raise CannotOperate(str(error)) from error
    except OSError as error:
        raise CannotOperate(f"{file}: {error.strerror}") from error


def _drop(lines: list[str], users: Collection[str]) -> bool:
    """Remove the lines of some users. Returns whether there was one."""
    before = len(lines)
    lines[:] = [line for line in lines if line.partition(":")[0].strip(BLANKS) not in users]
    return len(lines) < before
