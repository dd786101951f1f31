"""Remembers the recent edits of ACL files, so that the broker can tell what an edit has taken away.

The store has the rules in force, so an edit is also noticed after a restart or a failover. An edit
is stored as the former access bits of the lines that it has changed. Undoing the edits, newest
first, gives the former rules of one client.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import chain, takewhile
from typing import Final, NamedTuple

from broker_ext.access.acl import DENY, READ, Acl, filters_of
from storage.api import DropState, Op, StateKind, Store
from storage.topics.filters import overlap

EDITS_MAX: Final = 1000
"""With more edits than this, the oldest edit is forgotten early."""
PATTERNS: Final = b"\0"
"""Stands for the user of the ``pattern`` lines. No line of a file has this character."""

type Rules = Mapping[bytes, Mapping[bytes, int]]
"""For each user, the access bits of each topic filter."""


class AclEdit(NamedTuple):
    """One edit of an ACL file.

    file: the name under which the file's rules are stored.
    through: the newest offset of the history when the edit took effect.
    replaced: the former access bits of the changed lines, with 0 for an added line.
    losers: the users among ``replaced`` that may have lost read access.
    """

    at_ms: int
    file: str
    through: int
    replaced: dict[bytes, dict[bytes, int]]
    losers: frozenset[bytes]


ACL_RULES: Final = StateKind[dict[str, Rules]](b"\x00acl-rules", dict[str, Rules])
ACL_EDITS: Final = StateKind[AclEdit](b"\x00acl-edit\x00", AclEdit)


def _rules_of(acl: Acl) -> Rules:
    patterns: dict[bytes, int] = {}
    for pattern, access in acl.patterns:
        patterns[pattern] = patterns.get(pattern, 0) | access
    return {**acl.users, PATTERNS: patterns}


def _narrowed(rules: Rules, topic_filter: bytes) -> Acl:
    """Return an ACL that decides like these rules for the topics of a filter."""
    acl = Acl()
    for user, own in rules.items():
        if user == PATTERNS:
            acl.patterns += (rule for rule in own.items() if rule[1])
        elif any(own.values()):
            relevant = (name for name in own if own[name] and overlap(name, topic_filter))
            acl.users[user] = filters_of((name, own[name]) for name in relevant)
    return acl


def _edit_between(old: Rules, new: Rules, at_ms: int, file: str, through: int) -> AclEdit:
    replaced: dict[bytes, dict[bytes, int]] = {}
    losers = set()
    for user in old.keys() | new.keys():
        if (before := old.get(user, {})) == (after := new.get(user, {})):
            continue
        changed = replaced[user] = {}
        for name in chain(before, after):
            if (had := before.get(name, 0)) != (has := after.get(name, 0)):
                changed[name] = had
                if had & ~has & READ or has & ~had & DENY:
                    losers.add(user)
    return AclEdit(at_ms, file, through, replaced, frozenset(losers))


class AclEdits:
    """The rules in force, and their recent edits. The caller stores the returned operations.

    recent: the edits, oldest first.
    """

    def __init__(self) -> None:
        self._rules: dict[str, Rules] = {}
        self.recent: list[AclEdit] = []

    async def load(self, store: Store) -> list[Op]:
        """Read what the previous run has stored. Raises StoreError."""
        self._rules = await ACL_RULES.read(store) or {}
        damaged: list[Op] = []
        async for at_ms, edit in ACL_EDITS.read_numbered(store):
            if edit is None:
                damaged.append(DropState(ACL_EDITS.numbered(at_ms)))
            else:
                self.recent.append(edit)
        return damaged

    def compare(self, acls: Mapping[str, Acl], now_ms: int, through: int) -> list[Op]:
        """Note the rules that take effect now. A file that was not known before has no edit."""
        before, self._rules = self._rules, {file: _rules_of(acl) for file, acl in acls.items()}
        if before == self._rules:
            return []
        ops: list[Op] = [ACL_RULES.put(self._rules) if acls else DropState(ACL_RULES.prefix)]
        for file, rules in self._rules.items():
            at_ms = max(now_ms, self.recent[-1].at_ms + 1) if self.recent else now_ms
            edit = _edit_between(before.get(file, rules), rules, at_ms, file, through)
            if edit.losers or (edit.replaced and self.recent):  # older edits are undone through it
                self.recent.append(edit)
                ops.append(ACL_EDITS.put(edit, ACL_EDITS.numbered(at_ms)))
        return ops

    def forget(self, until_ms: int) -> list[Op]:
        """Forget the edits up to a time, and those beyond EDITS_MAX."""
        old = list(takewhile(lambda edit: edit.at_ms <= until_ms, self.recent))
        count = max(len(old), len(self.recent) - EDITS_MAX)
        forgotten, self.recent = self.recent[:count], self.recent[count:]
        return [DropState(ACL_EDITS.numbered(edit.at_ms)) for edit in forgotten]

    def may_concern(self, users: Collection[bytes]) -> bool:
        """Whether an edit may have taken read access from a client with these user names."""
        names = {PATTERNS, b"", *users}
        return any(not names.isdisjoint(edit.losers) for edit in self.recent)

    def present(self, file: str, users: Collection[bytes], topic_filter: bytes) -> Acl:
        """Return the rules in force, as far as they concern a client and a filter.

        users: all names under which the file may have rules for the client.
        """
        rules = self._rules[file]
        return _narrowed({one: rules.get(one, {}) for one in (PATTERNS, b"", *users)}, topic_filter)

    def former(
        self, file: str, users: Collection[bytes], topic_filter: bytes
    ) -> Iterator[tuple[AclEdit, Acl]]:
        """Yield each edit that may have taken a part of a filter from a client, newest first.

        Each edit comes with the rules before the edit, as ``present`` would have returned them.
        """
        rules = {one: dict(self._rules[file].get(one, {})) for one in (PATTERNS, b"", *users)}
        for edit in reversed(self.recent):
            edited = rules.keys() & edit.replaced.keys() if edit.file == file else set()
            for user in edited:
                rules[user].update(edit.replaced[user])
            if any(
                user == PATTERNS or overlap(name, topic_filter)
                for user in edited & edit.losers
                for name in edit.replaced[user]
            ):
                yield edit, _narrowed(rules, topic_filter)
