"""Reads the text files that operators edit. A byte order mark, CRLF and spaces around a line make
no difference."""

from __future__ import annotations

import codecs
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

FILE_BYTES_MAX: Final = 64 << 20
"""About 500,000 lines of a password file."""
BLANKS: Final = " \t\ufeff"
"""Files that were concatenated have byte order marks in the middle."""

_LINE_END: Final = re.compile(r"\r\n|\r|\n")


def read_text(file: Path) -> str:
    """Read UTF-8, or UTF-16 with a byte order mark. Raises ValueError, which names the file."""
    try:
        with file.expanduser().open("rb") as opened:
            data = opened.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"{file}: {error.strerror}") from None
    if len(data) > FILE_BYTES_MAX:
        raise ValueError(f"{file}: the file is larger than {FILE_BYTES_MAX >> 20} MiB")
    is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        return data.decode("utf-16" if is_utf16 else "utf-8").removeprefix("\ufeff")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"{file}:{line}: the line is not UTF-8 text") from None


def read_lines(file: Path) -> Iterator[tuple[int, str]]:
    """Yield number and text of each line that is neither blank nor a comment. Raises ValueError."""
    for number, raw in enumerate(_LINE_END.split(read_text(file)), start=1):
        line = raw.strip(BLANKS)
        if line and not line.startswith("#"):
            yield number, line
