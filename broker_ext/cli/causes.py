"""Decides which dead letters have the same cause, for `outbox drop --since`.

A handler may reject bad payloads beside good messages that await a reissue, with the same type of
exception or with no exception. Only the texts tell these dead letters apart, so the texts are
compared without their values. In doubt, two causes differ: a deletion cannot be undone.
"""

import re
from typing import Final

from broker_ext.inline.failures import InvalidPayload

_TYPE: Final = re.compile(r"(\w+|reject\(\)): ")
_VALUE: Final = re.compile(
    r"""
    (?<!\w) b?' (\\.?|[^'\\])* ('|$)   # the repr of a string, which may have been cut off
    | (?<![\w.+-]) [\w.+-]* \d [\w.+-]*   # a number, or an id with a digit
    """,
    re.VERBOSE,
)
_INVALID_PAYLOAD: Final = f"{InvalidPayload.__name__}: "
_VALUE_OUTSIDE_NAMES: Final = re.compile(rf"(?P<names>`[^`]*`) | {_VALUE.pattern}", re.VERBOSE)
_INDEX: Final = re.compile(r"\b\d+\b")


def _masked(found: re.Match[str]) -> str:
    """Keep the names of fields, because `$.pm10` and `$.pm25` are no ids."""
    return _INDEX.sub("*", names) if (names := found["names"]) else "*"


def cause_of(said: str) -> str:
    """Return the exception, reason or response of a dead letter, with * in place of each value."""
    kind = found[0] if (found := _TYPE.match(said)) else ""
    if kind.endswith("DecodeError: "):  # the text says only how the payload is malformed
        return f"{kind}*"
    if kind == _INVALID_PAYLOAD:
        words = _VALUE_OUTSIDE_NAMES.sub(_masked, said.removeprefix(kind))
    else:
        words = _VALUE.sub("*", said.removeprefix(kind))
    # A text without words, such as an error code or the key of a KeyError, is the cause itself.
    return kind + words if any(map(str.isalpha, words)) else said
