"""Topic filters with named levels, such as ``sensors/{room}``.

Only the program knows the names. The broker stores the filter with a ``+`` for each name, so naming
a level is no change of filters.
"""

import re
from collections.abc import Iterable
from typing import Final

_NAMED: Final = re.compile(r"\{([^{}]*)\}")
_DOUBLED_BRACE: Final = re.compile(r"([{}])\1")


class NamedLevels:
    """The filters of one subscription. Raises ValueError for a name that cannot work.

    filters: the filters as MQTT writes them. They may still be invalid.
    has_names: whether any level has a name.
    """

    def __init__(self, declared: Iterable[str]) -> None:
        parsed = [_parse(one) for one in declared]
        self.filters = [topic_filter for topic_filter, _ in parsed]
        self.has_names = any(pattern.groups for _, pattern in parsed)
        self._patterns = [pattern for _, pattern in parsed]

    def params(self, topic: str) -> dict[str, str]:
        """Return the named levels of the first filter that matches a topic."""
        for pattern in self._patterns:
            if found := pattern.fullmatch(topic):
                return found.groupdict()
        return {}  # a reissued dead letter can come from a replaced filter


def _parse(declared: str) -> tuple[str, re.Pattern[str]]:
    """Return the filter of MQTT, and a pattern for its topics that has a group for each name."""
    levels: list[str] = []
    pattern = ""
    for level in declared.split("/"):
        slash = "/" if levels else ""
        if (named := _NAMED.fullmatch(level)) and named[1].isidentifier():
            if declared.split("/").count(level) > 1:
                raise ValueError(f"{declared!r} has the name {level} twice")
            levels.append("+")
            pattern += f"{slash}(?P<{named[1]}>[^/]*)"
            continue
        if {"{", "}"} & set(_DOUBLED_BRACE.sub("", level)):
            raise ValueError(
                f"{declared!r} has the level {level!r}: a name must be a whole level and a Python "
                "identifier, as in 'sensors/{room}'. For a literal brace, write {{ or }}"
            )
        levels.append(_DOUBLED_BRACE.sub(r"\1", level))
        wildcards = {"+": f"{slash}[^/]*", "#": f"(?:{slash}.*)?"}
        pattern += wildcards.get(level) or slash + re.escape(levels[-1])
    if levels[0] in {"+", "#"}:
        pattern = rf"(?!\$){pattern}"
    return "/".join(levels), re.compile(pattern, re.DOTALL)
