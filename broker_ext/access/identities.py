"""Restrictions on clients whose credentials are valid: denied users, and permitted client ids."""

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from broker_ext.access.acl_doubts import AS_WRITTEN, CONFIRMATION, QUOTE
from broker_ext.config.text_files import describe_faults, read_lines
from storage.system.threads import in_thread

log = logging.getLogger("amqtt_durable.access")

OTHER_USERS: Final = "*"
"""The entry of ``client_ids`` for users without an entry of their own."""

LISTED_MAX: Final = 100
"""How many denied users of one file are printed or logged."""

_FOREIGN_PATTERN: Final = re.compile(r"%[^u]|[{<].*[}>]|\$\w|^\^|\$$|[#?]|\+$|\[.*\]|,\s|\\")
_COMMENT: Final = re.compile(r"\s#")
_LIST_SYNTAX: Final = re.compile(rf"^({QUOTE}|- )|[,;]$")
_MORE_THAN_A_NAME: Final = re.compile(r"^[^=]*[\s,;][^=]*$|^[^:=]+:(?!//)[^:]*$|#\D|\$\{")
"""Several names, a remark, user:password or a variable, but no subject, URI or MAC address."""
_EXPECTED: Final = "expected one user name, without quotes, separators or invisible characters"
_CONFIRM: Final = f"or end the line with ` {AS_WRITTEN}` if you intend that"


class DeniedUsersFile:
    """The users who may not log in, as last read from a file. Raises ValueError.

    users: the line number of each name.
    unmatched: the names that no known user or session has. Such a name may be mistyped.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self.users = read_denied_users(file)
        self.unmatched = set(self.users)

    async def reload(self) -> None:
        """Reload the file. Raises ValueError, and then the previous list stays in force."""
        try:
            users = await in_thread(read_denied_users, self._file)
        except ValueError as error:
            raise ValueError(f"{error}; the previous list of denied users stays in force") from None
        matched = self.users.keys() - self.unmatched
        self.users, self.unmatched = users, users.keys() - matched
        log.info("%s was reloaded: %d denied user(s)", self._file, len(self.users))

    def denies(self, names: set[bytes]) -> bool:
        """Whether the file has one of a client's names. That name then counts as matched."""
        self.unmatched -= names
        return any(name in self.users for name in names)

    def describe(self, searched: str) -> str:
        """List the names as they were read. The last lines come first, because they are newest.

        searched: what the unmatched names were compared with.
        """
        names = [
            repr(name.decode())
            + (f" (warning: matches no {searched})" if name in self.unmatched else "")
            for name in islice(reversed(self.users), LISTED_MAX)
        ]
        if len(self.users) > LISTED_MAX:
            names.append(f"and {len(self.users) - LISTED_MAX:,} more")
        return f"the file {self._file} denies {', '.join(names) or 'nobody'}"

    def warn_of_unmatched(self, searched: str) -> None:
        """Log the unmatched lines without their text, which may be a pasted password (P13)."""
        if numbers := sorted(self.users[name] for name in self.unmatched)[-LISTED_MAX:]:
            lines = ", ".join(map(str, numbers))
            log.warning("%s: no %s has the name in line(s) %s", self._file, searched, lines)


def read_denied_users(file: Path) -> dict[bytes, int]:
    """Return the user name and number of each line. Raises ValueError, which names all bad lines.

    A line that looks like CSV or YAML is an error, because that line would silently deny nobody.
    """
    users, faults = {}, {}
    for number, line in read_lines(file, has_trailing_comments=True):
        name = _COMMENT.split(line)[0].strip()
        if name:
            users[name.encode()] = number
        is_confirmed = CONFIRMATION.search(line, len(name))
        is_foreign, is_more = _LIST_SYNTAX.search(name), _MORE_THAN_A_NAME.search(name)
        if not name.isprintable() and (is_foreign or is_more):  # a confirmation may predate that
            faults[number] = _EXPECTED
        elif not is_confirmed and (is_foreign or not name.isprintable()):
            faults[number] = f"{_EXPECTED}, {_CONFIRM}"
        elif not is_confirmed and is_more:
            faults[number] = (
                f"the whole line is one user name: write each name alone on its line, {_CONFIRM}"
            )
    if faults:
        raise ValueError(describe_faults(file, faults))
    return users


def may_use_client_id(client_ids: Mapping[str, Sequence[str]], user: str, client_id: str) -> bool:
    """Whether the option ``client_ids`` lets a user connect with a client id.

    user: empty for an anonymous client, which no pattern with ``%u`` matches.
    """
    if not client_ids:
        return True
    patterns = client_ids.get(user, client_ids.get(OTHER_USERS, ("%u",)))
    return any(_matches(pattern, user, client_id) for pattern in patterns)


def doubtful_patterns(client_ids: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Describe each pattern that seems to be written in the syntax of another program."""
    for patterns in client_ids.values():
        for pattern in filter(_FOREIGN_PATTERN.search, patterns):
            yield (
                f"the client_ids pattern {pattern!r} looks like another syntax: only %u and a "
                "final * are special, and all other characters must match literally"
            )


def _matches(pattern: str, user: str, client_id: str) -> bool:
    if "%u" in pattern and not user:
        return False
    literal = pattern.removesuffix("*").replace("%u", user)  # a * in the user name is no wildcard
    return client_id.startswith(literal) if pattern.endswith("*") else client_id == literal
