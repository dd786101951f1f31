"""Reads the text files that operators edit, whichever editor has saved them.

Byte order marks, CRLF and spaces around a line are ignored, and comments may have any encoding.
"""

import os
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import webencodings

from storage.system.paths import is_dir

FILE_BYTES_MAX: Final = 64 << 20
"""About 500,000 lines of a password file."""
NAMED_LINES_MAX: Final = 100
"""How many lines with the same fault a refusal names."""
BLANKS: Final = " \t\ufeff"
"""Files that were concatenated have byte order marks in the middle."""

_LINE_END: Final = re.compile(r"\r\n|\r|\n")
_SUFFIXES: Final = (".pem", ".crt", ".key", ".crl", ".pub", ".json", ".txt", ".acl", ".token")
_WORD: Final = re.compile(r"[a-z_-]{1,16}")
_UNDECODED: Final = re.compile("[\udc80-\udcff]")


def is_path(value: str | Path) -> bool:
    """Whether an option's value may be quoted. A secret may stand in place of its file (P13)."""
    path = os.path.expanduser(value)  # noqa: PTH111 - pathlib raises for an unknown user
    directory = os.path.dirname(path)  # noqa: PTH120 - pathlib drops the "." of "./name"
    try:
        has_directory = bool(directory.strip("/")) and is_dir(Path(directory))
    except PermissionError:  # an absolute path then begins with a real directory
        has_directory = Path(path).is_absolute()
    except OSError, ValueError:  # such as a secret that is too long for a name
        has_directory = False
    return has_directory or os.path.lexists(path) or path.endswith(_SUFFIXES)


def existing_file(option: str, value: str | Path, *, quotes_word: bool = False) -> Path:
    """Return the path that an option names. Raises ValueError, which names the option.

    quotes_word: the file's content is never a single word, so a word is a mistyped file name.
    """
    file = Path(os.path.expanduser(str(value)))  # noqa: PTH111 - pathlib raises for an unknown user
    try:
        file.stat()
    except OSError as error:
        is_quoted = is_path(value) or (quotes_word and _WORD.fullmatch(str(value)))
        where = f"{option} {value}" if is_quoted else f"{option} must name a file"
        raise ValueError(f"{where}: {error.strerror}") from None
    return file


def read_text(file: Path) -> str:
    """Read UTF-8, or UTF-16 with a byte order mark. Raises ValueError, which names the file."""
    text = _decoded(file)
    if found := _UNDECODED.search(text):
        raise _not_utf8(file, text.count("\n", 0, found.start()) + 1)
    return text


def is_text(text: str) -> bool:
    """Whether all bytes of a line, or of a part of a line, could be decoded."""
    return not _UNDECODED.search(text)


def _not_utf8(file: Path, line: int) -> ValueError:
    return ValueError(f"{file}:{line}: the line is not UTF-8 text")


def _decoded(file: Path) -> str:
    """Read a file. Bytes that are not UTF-8 become lone surrogates. Raises ValueError."""
    try:
        with file.expanduser().open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"{file}: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{file}: the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    try:
        text: str = webencodings.decode(data, "utf-8", "surrogateescape")[0]
    except UnicodeDecodeError as error:  # truncated UTF-16
        raise _not_utf8(file, data.count(b"\n", 0, error.start) + 1) from None
    return text.lstrip("\ufeff")  # converting a file can add a second byte order mark


def read_lines(
    file: Path, *, has_trailing_comments: bool = False, kept_comment: re.Pattern[str] | None = None
) -> Iterator[tuple[int, str]]:
    """Yield number and text of each line that is neither blank nor a comment.

    has_trailing_comments: whether " #" may begin a comment. The lines keep that part, which may
        fail ``is_text``.
    kept_comment: matches the comment lines that are yielded, too. They may fail ``is_text``.
    Raises ValueError.
    """
    for number, raw in enumerate(_LINE_END.split(_decoded(file)), start=1):
        line = raw.strip(BLANKS)
        if line and not line.startswith("#"):
            if not is_text(re.split(r"\s#", line)[0] if has_trailing_comments else line):
                raise _not_utf8(file, number)
            yield number, line
        elif kept_comment and kept_comment.match(line):
            yield number, line


def describe_faults(file: Path, faults: dict[int, str]) -> str:
    """Describe the faults of a file, which are given by line number. Each text appears once."""
    numbers: defaultdict[str, list[int]] = defaultdict(list)
    for number, text in sorted(faults.items()):
        numbers[text].append(number)
    parts = []
    for text, (first, *others) in numbers.items():
        named = ", ".join(map(str, others[:NAMED_LINES_MAX]))
        if len(others) > NAMED_LINES_MAX:
            named += f" and {len(others) - NAMED_LINES_MAX:,} more"
        parts.append(f"{file}:{first}: {text}" + (f" (also in line {named})" if named else ""))
    return "; ".join(parts)
