"""Checks the values of the YAML. An error names the option, its value, and what it must be.

Rule 1. An error never repeats the inside of a list or a mapping, text that looks like a key, or the
        value of an unknown option, because these may be secrets (P13).
Rule 2. Every error is a ValueError.
"""

from __future__ import annotations

import difflib
import ipaddress
import math
import os
import re
import socket
from collections.abc import Iterable, Mapping
from dataclasses import Field
from decimal import Decimal
from typing import Any, Final, NamedTuple, TypeAlias

from storage.encryption.keys import looks_like_a_key

Seconds: TypeAlias = float
WholeSeconds: TypeAlias = int
Bytes: TypeAlias = int
"""Options of these types may have a unit in the YAML: `15m`, `10GB`."""

MQTT_PORT: Final = 1883
SHOWN_MAX: Final = 60
"""Longest text that an error repeats."""
NAMED_MAX: Final = 16
"""If there are more options, an error does not list them."""

_UNITS: Final = {
    "Seconds": {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400},
    "Bytes": {f"{letter}b": 1000**n for n, letter in enumerate("kmgt", start=1)}
    | {f"{letter}ib": 1024**n for n, letter in enumerate("kmgt", start=1)},
}
_AMOUNT: Final = re.compile(r"([0-9]{1,15}(?:\.[0-9]{1,9})?) ?([a-z]+)", re.IGNORECASE)
_TIMES: Final = "such as 90s, 15m, 12h, 7d"

_KINDS: Final[dict[str, tuple[type | tuple[type, ...], type | tuple[type, ...], str]]] = {
    "str": (str, object, "text"),
    "int": (int, object, "a whole number"),
    "float": ((int, float), object, "a number"),
    "Seconds": ((int, float), object, f"seconds, or a time {_TIMES}"),
    "WholeSeconds": (int, object, f"whole seconds, or a time {_TIMES}"),
    "Bytes": (int, object, "bytes, or a size such as 64KiB, 10GB"),
    "bool": (bool, object, "true or false"),
    "tuple[str, ...]": (tuple, str, "a list of texts"),
    "tuple[int, ...]": (tuple, int, "a list of whole numbers"),
    "tuple[Seconds, ...]": (tuple, (int, float), f"a list of seconds, or times {_TIMES}"),
    "Mapping[str, str]": (dict, str, "a mapping of texts"),
    "tuple[FilterRule, ...]": (dict, object, "a mapping"),
    "tuple[SinkSettings, ...]": (dict, object, "a mapping"),
    "AdminSettings": ((dict, bool), object, "a mapping, on or off"),
    "AccessSettings": (dict, object, "a mapping"),
    "ClusterSettings": (dict, object, "a mapping"),
    "Start": ((str, int), object, "head, earliest or an offset"),
}
"""Annotation of an option -> its type in YAML, the type of its items, and both in words."""


class BindAddress(NamedTuple):
    """The address of a listener. host: "" = every interface. port: 0 = a free one."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def for_amqtt(self) -> str:
        """Return the address for amqtt 0.12, which needs IPv6 without brackets: it hands them to
        the resolver, which then fails, and it splits at the last colon anyway."""
        return f"{self.host}:{self.port}"

    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address. A name must have no other addresses."""
        if not self.host:
            return False
        try:
            return _is_loopback_address(self.host)
        except ValueError:
            pass  # a name, not an address
        try:
            found = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except OSError as exc:
            raise ValueError(f"cannot listen on {self}: {exc.strerror}") from exc
        return all(_is_loopback_address(str(sockaddr[0])) for *_, sockaddr in found)


def parse_bind(text: str) -> BindAddress:
    """Read HOST:PORT, [IPV6]:PORT, :PORT, PORT or HOST (port 1883).

    Raises ValueError for anything else, also for IPv6 without brackets: "::1:1883" does not say
    where the port begins.
    """
    text = text.strip()
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise ValueError(f"'{text}' is not an address: expected [IPV6]:PORT")
        try:
            ipaddress.IPv6Address(host)
        except ValueError as exc:
            raise ValueError(f"'{host}' is not an IPv6 address") from exc
        return BindAddress(host, _port(rest[1:], text) if rest else MQTT_PORT)
    if text.count(":") > 1:
        raise ValueError(f"'{text}': write IPv6 in brackets, as in [::1]:{MQTT_PORT}")
    host, colon, port = text.rpartition(":")
    if colon:
        return BindAddress(host, _port(port, text))
    if text.isdecimal():
        return BindAddress("", _port(text, text))
    if not text:
        raise ValueError("an empty address: expected HOST:PORT")
    return BindAddress(text, MQTT_PORT)


def _port(digits: str, text: str) -> int:
    if digits.isascii() and digits.isdecimal() and int(digits) <= 0xFFFF:
        return int(digits)
    raise ValueError(f"'{text}': the port must be a number from 0 to 65535")


def _is_loopback_address(host: str) -> bool:
    """Raises ValueError if the host is a name."""
    address = ipaddress.ip_address(host.partition("%")[0])
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback


def shown(value: object) -> str:
    """Return a value as an error may repeat it."""
    if value is None:
        return "empty"
    if isinstance(value, Mapping):
        return "a mapping"
    if isinstance(value, list | tuple):
        return "a list"
    text = repr(value)
    return "a long text" if len(text) > SHOWN_MAX or looks_like_a_key(text.strip("'")) else text


def check_names(names: Iterable[object], known: Iterable[str], whose: str = "") -> None:
    """Raise ValueError for an unknown name, with the known name that is most like it."""
    allowed = list(known)
    for name in names:
        if name in allowed:
            continue
        text = str(name)[:SHOWN_MAX]
        close = difflib.get_close_matches(text.replace("-", "_").lower(), allowed, 1)
        meant = f"did you mean {close[0]!r}?" if close else "see `amqtt-durable docs`"
        if not close and len(allowed) <= NAMED_MAX:
            meant = f"there are {', '.join(allowed)}"
        raise ValueError(f"{f'{whose} has' if whose else 'there is'} no option {text!r}; {meant}")


def amount(text: str, kind: str) -> float | None:
    """Read a number with a unit, None = the text is something else. kind: ``Seconds`` or
    ``Bytes``, which are rounded down."""
    found = _AMOUNT.fullmatch(text)
    unit = _UNITS[kind].get(found[2].lower()) if found else None
    if found is None or unit is None:
        return None
    if found[2] == "M":  # months to some, minutes to others
        return None
    exact = Decimal(found[1]) * unit
    return int(exact) if kind == "Bytes" or exact == int(exact) else float(exact)


def read_values(
    options: Mapping[str, Field[Any]], given: Mapping[str, Any], whose: str = ""
) -> dict[str, Any]:
    """Return the values as their options need them: lists as tuples, times in seconds, sizes in
    bytes.

    Raises ValueError for an unknown option, and for a value that does not have the type of its
    option.
    """
    check_names(given, options, whose)
    values = {name: _counted(value, str(options[name].type)) for name, value in given.items()}
    _check_types(options, values)
    return values


def _counted(value: object, annotation: str) -> object:
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if isinstance(value, list):
        return tuple(_counted(item, annotation) for item in value)
    kind = next((kind for kind in _UNITS if kind in annotation), None)
    if kind is None or not isinstance(value, str):
        return value
    counted = amount(value, kind)
    return value if counted is None else counted


def _check_types(options: Mapping[str, Field[Any]], given: Mapping[str, Any]) -> None:
    for name, value in given.items():
        annotation, _, optional = str(options[name].type).partition(" | ")
        if optional and value is None:
            continue
        if annotation.startswith("Literal"):
            if value not in (allowed := re.findall(r"[\w.]+", annotation)[1:]):
                msg = f"{name} is {shown(value)}; it must be one of {', '.join(allowed)}"
                raise ValueError(msg)
            continue
        outer, inner, words = _KINDS[annotation]
        if _is(value, outer) and all(_is(item, inner) for item in _items(value)):
            continue
        inside = _is(value, outer) * " with something else in it"
        hint = ""
        if words == "text" and isinstance(value, int | float):
            hint = ": put it in quotes"
        elif "Seconds" in annotation and str(value).endswith("M"):
            hint = ": write minutes as m, and months as days"
        elif inside and words.endswith("texts"):
            hint = ": put numbers and true, false in quotes"
        raise ValueError(f"{name} is {shown(value)}{inside}; it must be {words}{hint}")


def check_number(name: str, value: float | None, low: float, high: float | None) -> None:
    """Raise ValueError unless the value is a number from low to high, or None."""
    if value is None:
        return
    if not math.isfinite(value) or value < low or (high is not None and value > high):
        wanted = f"at least {low}" if high is None else f"{low} to {high}"
        raise ValueError(f"{name} is {value}; it must be {wanted}")


def _is(value: object, kind: type | tuple[type, ...]) -> bool:
    """Do the same as isinstance, but true and false are no numbers."""
    kinds = kind if isinstance(kind, tuple) else (kind,)
    return isinstance(value, kind) and (
        not isinstance(value, bool) or bool in kinds or object in kinds
    )


def _items(value: object) -> list[object]:
    if isinstance(value, dict):
        return [*value, *value.values()]
    return list(value) if isinstance(value, list | tuple) else []
