"""Reads the YAML file of a broker, and refuses what PyYAML would silently read another way."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, Final

import yaml

from broker_ext.config.text_files import read_text
from broker_ext.config.validation import shown

_NUMBER_TAGS: Final = ("tag:yaml.org,2002:int", "tag:yaml.org,2002:float")
_OCTAL: Final = re.compile(r"[-+]?0+[1-7][0-7_]+")
_FOREIGN_PLUGIN: Final = re.compile(r"(?!broker_ext\.)\w+(\.\w+)+")


def read_config(
    file: Path, loader: type[yaml.SafeLoader | yaml.FullLoader] = yaml.SafeLoader
) -> dict[str, Any]:
    """Read a configuration. Raises ValueError, also for an empty file, which has probably lost its
    content."""
    text = read_text(file)
    try:
        root = yaml.compose(text, loader)
        loaded = yaml.load(text, loader)  # noqa: S506 - FullLoader only where amqtt has used it
    except yaml.MarkedYAMLError as error:  # its text quotes the line, which may hold a secret
        line = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise ValueError(f"{file} is not YAML: {line}{error.problem}") from None
    except (yaml.YAMLError, ValueError) as error:
        raise ValueError(f"{file} is not YAML: {' '.join(str(error).split())}") from None
    if root is None or not isinstance(loaded, dict):
        msg = f"{file} is no configuration: it is {shown(loaded)}, not a mapping"
        raise ValueError(msg)
    _Checker(file).check(root, "", checks_numbers=True)
    return loaded


class _Checker:
    """Walks the nodes of a file. The methods raise ValueError with file and line."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._visited: set[yaml.Node] = set()  # aliases can make cycles

    def check(self, node: yaml.Node, option: str, *, checks_numbers: bool) -> None:
        if node in self._visited:
            return
        self._visited.add(node)
        if isinstance(node, yaml.MappingNode):
            self._check_unique(_keys(node))
            for key, value in node.value:
                name = str(key.value)
                # another plugin may want a file mode such as 0644
                is_ours = checks_numbers and not _FOREIGN_PLUGIN.fullmatch(name)
                self.check(value, name, checks_numbers=is_ours)
        elif isinstance(node, yaml.SequenceNode):
            if option == "plugins":  # amqtt merges this list into one mapping
                self._check_unique([key for item in node.value for key in _keys(item)])
            for item in node.value:
                self.check(item, option, checks_numbers=checks_numbers)
        elif checks_numbers and node.tag in _NUMBER_TAGS:
            self._check_number(node, option)

    def _check_unique(self, keys: list[yaml.Node]) -> None:
        lines: dict[str, int] = {}
        for key in keys:
            name = str(key.value)
            if name in lines and name != "<<":
                raise self._error(key, f"{name!r} is already set in line {lines[name]}; merge both")
            lines[name] = key.start_mark.line + 1

    def _check_number(self, node: yaml.Node, option: str) -> None:
        read = f"{option} is {node.value}, which YAML reads as"
        if ":" in node.value:
            raise self._error(node, f"{read} a number in base 60; write a time as 24h or 90m")
        if _OCTAL.fullmatch(node.value):
            raise self._error(node, f"{read} an octal number; remove the leading 0")

    def _error(self, node: yaml.Node, problem: str) -> ValueError:
        return ValueError(f"{self._file}:{node.start_mark.line + 1}: {problem}")


def _keys(node: yaml.Node) -> list[yaml.Node]:
    return [key for key, _ in node.value] if isinstance(node, yaml.MappingNode) else [node]
