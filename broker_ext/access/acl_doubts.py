"""Finds the lines of an ACL file that are valid, but probably allow more than their author meant.

Each such line can also be intended: `site/Hall A/door` looks like two topic filters. The comment
AS_WRITTEN above the line says so, and Mosquitto can still read the file.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

AS_WRITTEN: Final = "# as written"

_DENY: Final = r"(topic|pattern)\s+deny\s+"
_DOUBTS: Final = {
    _DENY + r".*(\*(/|$)|(?<=[\s/])\*)": "* is no wildcard: write + or #",
    r"(topic|pattern)\s+(deny\s+(read|write|readwrite)|(read|write|readwrite)\s+deny)\s": (
        "`deny` covers reading and writing: write only `deny` and the filter"
    ),
    _DENY + r".*(/.*[\s,;].*/|[,;]$)": (
        "the rest of the line is one topic filter: give each its own line"
    ),
    _DENY + r"(.*/)?(%[UC]|\$\{\w+\})(/|$)": (
        "only %u and %c are replaced: write them in a `pattern` line"
    ),
    r"(topic|pattern)\s+deny\S": "the line grants a topic: put a space after `deny`",
    r"user\s+(.*[:;]$|[^=]*,[^=]*$|\*$)": "the rest of the line is one name: write only the name",
}
_DOUBTS_UNDER_A_USER: Final = _DOUBTS | {
    r"pattern\s+deny\s(?!.*%[uc])": (
        "`pattern deny` does not limit what a `topic` line allows: write `topic deny` below each "
        "user that it should limit"
    ),
    r"pattern\s+(?!.*%[uc])": (
        "a `pattern` line applies to every user: write `topic` for this user alone, or move the "
        "line above the first `user` line"
    ),
}
_NAMING_PATTERN: Final = re.compile(r"pattern\s.*%[uc]")


def doubtful_lines(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str]]:
    """Yield the number of each doubtful line, and the doubt with its cure.

    lines: the numbered lines of a file, without other comments than AS_WRITTEN.
    """
    previous, previous_number, is_under_user = "", 0, False
    for number, line in lines:
        # Mosquitto's usual layout ends with a separate section for the patterns of all devices
        begins_section = number > previous_number + 1 and _NAMING_PATTERN.match(line)
        is_under_user = line.startswith("user") or (is_under_user and not begins_section)
        doubts = _DOUBTS_UNDER_A_USER if is_under_user else _DOUBTS
        doubt = next((text for slip, text in doubts.items() if re.match(slip, line)), "")
        if doubt and previous != AS_WRITTEN:
            yield number, f"{doubt}, or put the line `{AS_WRITTEN}` above it if you intend that"
        previous, previous_number = line, number


def confirmed(text: str) -> str:
    """Return the text of a generated ACL file, with AS_WRITTEN above each doubtful line."""
    lines = dict(enumerate(text.split("\n"), start=1))
    rules = [(n, line.strip()) for n, line in lines.items() if line.strip()[:1] not in ("", "#")]
    for number, _ in doubtful_lines(rules):
        lines[number] = f"{AS_WRITTEN}\n{lines[number]}"
    return "\n".join(lines.values())
