"""Reads mosquitto.conf: a directive and its value on each line."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final

from broker_ext.config.text_files import is_text, read_lines
from broker_ext.mosquitto.volumes import HINT, Volumes

DIRECTIVES_MAX: Final = 100_000

_NO_VOLUMES: Final = Volumes()
_NAME: Final = re.compile(r"[a-z][\w.-]{0,99}", re.ASCII)
_BOOLEANS: Final = {"true": True, "1": True, "false": False, "0": False}
_UNITS_S: Final = {"s": 1, "h": 3600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}


@dataclass(frozen=True, slots=True)
class Directive:
    """One line of a configuration.

    The methods raise ValueError. No error quotes the value, which may be a password.

    file: the file that has the line.
    line: the number of the line, or 0 for a JSON file.
    name: the first word of the line.
    value: the rest of the line.
    volumes: the volumes of Mosquitto's container, by which paths are mapped.
    """

    file: Path
    line: int
    name: str
    value: str = field(repr=False)
    volumes: Volumes = _NO_VOLUMES

    def __str__(self) -> str:
        return f"{self.file}:{self.line}: {self.name}" if self.line else f"{self.file}: {self.name}"

    def words(self) -> list[str]:
        """Return the words before a trailing comment, at least one."""
        if not (words := re.split(r"(?:^|\s)#", self.value)[0].split()):
            raise ValueError(f"{self} has no value")
        return words

    def choice(self, *allowed: str) -> str:
        """Return the value, which must be one of the allowed words."""
        if (word := self.words()[0]) not in allowed:
            raise ValueError(f"{self} must be one of {', '.join(allowed)}")
        return word

    def flag(self) -> bool:
        """Return a boolean."""
        return _BOOLEANS[self.choice(*_BOOLEANS)]

    def number(self, low: int = 0, high: int = 0xFFFF_FFFF) -> int:
        """Return an integer."""
        word = self.words()[0]
        if not re.fullmatch(r"-?[0-9]{1,20}", word) or not low <= int(word) <= high:
            raise ValueError(f"{self} must be a whole number from {low} to {high}")
        return int(word)

    def seconds(self) -> int:
        """Return a duration. Mosquitto's `m` is a month."""
        found = re.fullmatch(r"0*([1-9][0-9]{0,9})([shdwmy])", self.words()[0])
        if found is None:
            raise ValueError(f"{self} must be a number followed by h, d, w, m or y")
        return int(found[1]) * _UNITS_S[found[2]]

    def text(self) -> str:
        """Return the rest of the line. As in Mosquitto, a # is part of it."""
        if not self.value:
            raise ValueError(f"{self} has no value")
        if not is_text(self.value):
            raise ValueError(f"{self} is not UTF-8 text")
        return self.value

    def path(self) -> Path:
        """Return the rest of the line as a path on this machine."""
        self.words()
        return self.volumes.on_host(self.text())


def read_conf(file: Path, volumes: Volumes = _NO_VOLUMES) -> list[Directive]:
    """Read a configuration with the files of its `include_dir`. Raises ValueError."""
    directives = list(islice(_with_includes(file, volumes), DIRECTIVES_MAX + 1))
    if len(directives) > DIRECTIVES_MAX:
        raise ValueError(f"{file}: it has more than {DIRECTIVES_MAX} directives")
    return directives


def _with_includes(file: Path, volumes: Volumes) -> Iterator[Directive]:
    for directive in _directives(file, volumes):
        if directive.name != "include_dir":
            yield directive
            continue
        try:
            names = volumes.names_in(directive.text())
        except OSError as error:
            raise ValueError(f"{directive}: {error.filename}: {error.strerror}. {HINT}") from None
        # Mosquitto's order is A, a, B, b
        for included in sorted(names, key=lambda name: [(c.upper(), c) for c in name]):
            if Path(included).suffix == ".conf":
                yield from _directives(volumes.on_host(f"{directive.text()}/{included}"), volumes)


def _directives(file: Path, volumes: Volumes) -> Iterator[Directive]:
    for number, line in read_lines(file, has_trailing_comments=True):
        name, *value = re.split(r"\s+", line, maxsplit=1)
        if not _NAME.fullmatch(name) or "\0" in line:
            raise ValueError(f"{file}:{number}: the line is not a directive and its value")
        yield Directive(file, number, name, "".join(value), volumes)
