"""Finds the lines of an ACL file that Mosquitto accepts, but that seem not to do what they say.

Each such line can also be intended: `site/Hall A/door` looks like two topic filters. The comment
AS_WRITTEN above the line says so, and Mosquitto can still read the file.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import dropwhile, pairwise
from typing import Final, NamedTuple

from storage.topics.filters import intersection

AS_WRITTEN: Final = "# as written"
CONFIRMATION: Final = re.compile(r"#\s*as\s+written\.?$", re.IGNORECASE)
_DISABLED_RULE: Final = r"#[#\s]*(topic|pattern)\s+((read|write|readwrite|deny)\s|\S*[/#])"
NO_GAP: Final = re.compile(f"{CONFIRMATION.pattern}|{_DISABLED_RULE}", re.IGNORECASE)
"""The comments that begin no new section. A commented-out rule belongs to the lines above it."""


class AclLine(NamedTuple):
    """A line that is neither blank nor a comment.

    is_confirmed: AS_WRITTEN stands above the line.
    follows_gap: a blank line, or a comment that does not match NO_GAP, stands above the line.
    """

    number: int
    text: str
    is_confirmed: bool = False
    follows_gap: bool = False


class Doubt(NamedTuple):
    """What seems to be wrong with a line, and the cure.

    is_refused: the line may allow more than it says. Any other doubt causes only a warning.
    """

    text: str
    is_refused: bool = True


_NO_EFFECT: Final = "the line would have no effect: "
_DENY: Final = r"(topic|pattern)\s+deny\s+"
_RESTRICTING: Final = r"(user|(topic|pattern)\s+deny)"
"""Begins a line that allows more if it is misread. Other lines then only allow less."""
QUOTE: Final = r"[\"'`\u2018-\u201e]"

_DOUBTS: Final = {
    r".*\s(?i:#\s*as\s+written)": Doubt(f"put `{AS_WRITTEN}` on a line of its own, above the line"),
    r"topic\s+deny\s+(.*/)?%[uc](/|$)": Doubt(
        _NO_EFFECT + "write the name itself, because only `pattern` lines replace %u and %c"
    ),
    _RESTRICTING + r"\s+\S.*\s(#(?!\d+$)|//|;)": Doubt(  # "Pump #3" is a name
        _NO_EFFECT + "put the comment on a line of its own"
    ),
    _RESTRICTING + rf"\s+{QUOTE}.*{QUOTE}$": Doubt(_NO_EFFECT + "remove the quotes"),
    _RESTRICTING + "$": Doubt(_NO_EFFECT + "add the name or the topic filter"),
    _DENY + r".*(\*(/|$)|(?<=[\s/])\*)": Doubt("* is no wildcard: write + or #"),
    r"(topic|pattern)\s+(deny\s+(read|write|readwrite)|(read|write|readwrite)\s+deny)\s": Doubt(
        "`deny` covers reading and writing: write only `deny` and the filter"
    ),
    _DENY + r".*(/.*[\s,;].*/|[,;]$)": Doubt(
        "the rest of the line is one topic filter: give each its own line"
    ),
    _DENY + r"(.*/)?(%[UC]|\$\{\w+\})(/|$)": Doubt(
        "only %u and %c are replaced: write them in a `pattern` line"
    ),
    r"(topic|pattern)\s+deny\S": Doubt("the line grants a topic: put a space after `deny`"),
    r"user\s+(.*[:;]$|[^=]*,[^=]*$|\*$)": Doubt(
        "the rest of the line is one name: write only the name"
    ),
    r"topic\s.*%(u|c(?![0-9a-fA-F]))": Doubt(  # %c3 is an escape of a URL
        "a `topic` line matches %u and %c only literally: write the name itself, or write "
        "`pattern` to apply the line to every user",
        is_refused=False,
    ),
}
"""The doubts about the text of a line. The first match counts."""
_OVERRULED: Final = Doubt(
    "`pattern deny` does not limit what a `topic` line allows: write `topic deny` below each user "
    "that it should limit"
)
_FOR_EVERYBODY: Final = Doubt(
    "a `pattern` line applies to every user: write `topic` for this user alone; if the line is "
    "meant for everybody, move it above the first `user` line"
)
_CANCELS_PATTERNS: Final = Doubt(
    "`pattern deny #` overrules every `pattern` line that grants a topic: delete the line, because "
    "whatever no line grants is denied anyway"
)

_RESTRICTS: Final = re.compile(_RESTRICTING + r"(\s|$)")
_ORDINARY_INVISIBLE: Final = re.compile(
    r"\t|(?<=[^\0-\x7f])[\u200c\u200d]"
    r"|(?<=\S)(?<!user|deny|read)(?<!topic|write)(?<!pattern)\u3000+(?=\S)"
)
"""A tab separates words. The two joiners belong to the spelling of Persian, Hindi and emoji, and
Japanese names have a wide space inside, but not after a keyword."""
_RULE: Final = re.compile(r"(topic|pattern)\s+(?:(read|write|readwrite|deny)\s+)?(.*)")
_NAMING_LEVEL: Final = re.compile(r"[^/]*%[uc][^/]*")


def acl_lines(numbered: Iterable[tuple[int, str]]) -> list[AclLine]:
    """Describe the numbered lines of a file, whose comments all match NO_GAP."""
    lines = []
    previous_number, is_confirmed, follows_gap = 0, False, False
    for number, text in numbered:
        follows_gap |= number > previous_number + 1
        previous_number = number
        if CONFIRMATION.match(text):
            is_confirmed = True
        elif not text.startswith("#"):
            lines.append(AclLine(number, text, is_confirmed, follows_gap))
            is_confirmed = follows_gap = False
    return lines


def doubtful_lines(lines: Sequence[AclLine]) -> Iterator[tuple[AclLine, Doubt]]:
    """Yield each doubtful line that is not confirmed, with one doubt. A refusal comes first.

    The confirmation of a visible doubt does not also cover an invisible character.
    """
    misplaced = dict(_among_users(lines))
    for line in lines:
        found = [*doubts_about(line.text), *filter(None, [misplaced.get(line.number)])]
        if line.is_confirmed:
            found = found[:1] if len(found) > 1 and _first_invisible(line.text) else []
        if found:
            yield line, max(found, key=lambda doubt: doubt.is_refused)


def doubts_about(text: str) -> Iterator[Doubt]:
    """Yield the doubts about a line, wherever the line stands."""
    if invisible := _first_invisible(text):
        character = f"the invisible character U+{ord(invisible):04X}"
        if any(_RESTRICTS.match(text.replace(invisible, seen)) for seen in ("", " ")):
            yield Doubt(f"{_NO_EFFECT}retype it without {character}")
        else:
            yield Doubt(f"{character} is read like a letter: retype the line", is_refused=False)
    yield from (doubt for slip, doubt in _DOUBTS.items() if re.match(slip, text))


def _first_invisible(text: str) -> str:
    """Return a character such as a no-break space, as pasted from a web page, or else ""."""
    if text.isprintable():
        return ""
    return next((one for one in _ORDINARY_INVISIBLE.sub("", text) if not one.isprintable()), "")


def _among_users(lines: Sequence[AclLine]) -> Iterator[tuple[int, Doubt]]:
    """Yield the number and the doubt of each pattern that seems to be meant for one user.

    A pattern after a gap ends the lines of a user, unless that user has no lines yet or has further
    `topic` lines, or the pattern is a denial that limits no pattern. A closing denial of all must
    cancel no pattern.
    """

    @cache
    def grants(keyword: str) -> set[bytes]:
        rules = filter(None, (_RULE.match(line.text) for line in lines))
        granted = (rule[3] for rule in rules if rule[1] == keyword and rule[2] != "deny")
        return {_NAMING_LEVEL.sub("+", name).encode() for name in granted}

    def is_granted(name: str, keyword: str) -> bool:
        return any(intersection(name.encode(), one) is not None for one in grants(keyword))

    is_under_user, enclosed = False, set(_above_topic_lines(lines))
    below_first_user = dropwhile(lambda line: not line.text.startswith("user"), lines)
    for previous, line in pairwise(below_first_user):
        is_first_rule = previous.text.startswith("user")
        is_under_user |= is_first_rule
        rule = _RULE.match(line.text)
        if rule is None or rule[1] != "pattern":
            continue
        access, name = rule[2], rule[3]
        denies_all = (access, name) == ("deny", "#")
        if denies_all and grants("pattern"):
            yield line.number, _CANCELS_PATTERNS
            continue
        if not is_under_user:
            continue
        is_for_all = denies_all or bool(_NAMING_LEVEL.search(name))
        may_be_common = is_granted(name, "pattern") if access == "deny" else not is_first_rule
        if line.follows_gap and line.number not in enclosed and (is_for_all or may_be_common):
            is_under_user = False
        elif not is_for_all and (access != "deny" or is_granted(name, "topic")):
            yield line.number, _OVERRULED if access == "deny" else _FOR_EVERYBODY


def _above_topic_lines(lines: Sequence[AclLine]) -> Iterator[int]:
    """Yield the number of each line that a `topic` line follows before the next `user` line."""
    is_above = False
    for line in reversed(lines):
        if line.text.startswith(("topic", "user")):
            is_above = line.text.startswith("topic")
        elif is_above:
            yield line.number


def confirmed(text: str) -> str:
    """Return the text of a generated ACL file, with AS_WRITTEN above each doubtful line."""
    lines = dict(enumerate(text.split("\n"), start=1))
    stripped = ((n, line.strip()) for n, line in lines.items())
    kept = [(n, line) for n, line in stripped if line[:1] not in ("", "#") or NO_GAP.match(line)]
    for line, _ in doubtful_lines(acl_lines(kept)):
        lines[line.number] = f"{AS_WRITTEN}\n{lines[line.number]}"
    return "\n".join(lines.values())
