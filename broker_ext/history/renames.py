"""Decides which sink or bridge gets each stored backlog at a start. This module does no I/O.

A *destination* is a sink or a bridge, and its *account* includes its address. A configured
destination can claim a backlog in three ways:

- *Rename:* it has the account that the backlog had in the last run.
- *Undo:* it has a name and an account that the backlog has had together, within the last week.
- *Edit:* it has the name that the backlog had in the last run.

An undo or an edit changes the backlog's account, and so does not count while that account may still
want the backlog. The strongest claim wins, and a tie moves nothing.

A backlog that loses its name first moves to a *spare name*, where it stays parked unless a claim
has won it. Nobody configures a spare name by accident, so any account may take over under that
name. ``history.backlog_moves`` applies the plan.
"""

import hashlib
import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from functools import cache
from itertools import chain, count, product
from typing import Final, NamedTuple

from broker_ext.history.followers import UNUSED_S
from storage.topics.filters import overlap

SPARE: Final = ".former"
_SPARE_ENDING: Final = re.compile(rf"({re.escape(SPARE)}(-[0-9]+)?)+\Z")
SALT_BYTES: Final = 16
ROUNDS: Final = 10_000
"""Slows the guessing of a password from its digest, and costs a start a few milliseconds."""
PROFILES_MAX: Final = 20
"""How many edits can be undone. Each costs a start one digest, and each reloaded token is one."""


class DestinationProfile(NamedTuple):
    """A destination as one run had it. Profiles are stored, so add fields only at the end.

    patterns: a sink's filters, or a bridge's patterns with their directions and prefixes.
    digest: the salted digest of the account's secret parts.
    login: a bridge's address, user name and certificate file.
    client_id: the client id of a bridge, or "".
    id_name: the name in a bridge's default client id, or "" if the id is written.
    start: a sink's option of that name.
    until_ms: when the backlog lost this profile, or 0.
    """

    name: str
    patterns: frozenset[tuple[str, ...]]
    digest: bytes = b""
    login: tuple[str, ...] = ()
    client_id: str = ""
    id_name: str = ""
    start: str | int = "head"
    until_ms: int = 0

    @property
    def filters(self) -> set[bytes]:
        """The local topic filters: a bridge's pattern follows its local prefix."""
        return {"".join((*one[2:3], one[0])).encode() for one in self.patterns}


class StoredBacklog(NamedTuple):
    """The destinations that a backlog has had.

    is_removed: the last run did not have the destination.
    """

    latest: DestinationProfile
    earlier: tuple[DestinationProfile, ...]
    is_removed: bool

    def profiles(self, now_ms: int) -> tuple[DestinationProfile, ...]:
        """Return what a later start can undo, if the backlog loses its latest profile now."""
        latest = self.latest._replace(until_ms=now_ms)
        others = (one for one in self.earlier if one._replace(until_ms=now_ms) != latest)
        return recent([*others, latest], now_ms)


class RenamePlan(NamedTuple):
    """The moves of one start.

    new_names: the new name of each backlog that moves, by its stored name.
    displaced: the configured names whose backlog must first move to a spare name.
    """

    new_names: dict[str, str]
    displaced: list[str]


class _Evidence(NamedTuple):
    """The evidence that a backlog belongs to a destination, with the strongest kind first."""

    has_client_id: bool
    has_patterns: bool
    """The destination has every pattern that the backlog had, and perhaps more."""
    has_account: bool
    is_mutual: bool
    """The name is unchanged, or two names are swapped. No earlier profile overrides that."""
    is_undo: bool
    common_patterns: int
    has_no_other_pattern: bool
    until_ms: int


def recent(profiles: Iterable[DestinationProfile], now_ms: int) -> tuple[DestinationProfile, ...]:
    """Return the earlier profiles to which a backlog can still return."""
    young = tuple(one for one in profiles if now_ms - one.until_ms <= UNUSED_S * 1000)
    return young[-PROFILES_MAX:]


def salted(secret: bytes, earlier: bytes = b"") -> bytes:
    """Return a salt and a digest. The result equals ``earlier`` if that has the same secret."""
    salt = earlier[:SALT_BYTES] or os.urandom(SALT_BYTES)
    return salt + hashlib.pbkdf2_hmac("sha256", secret, salt, ROUNDS)


def plan_renames(
    stored: Mapping[str, StoredBacklog],
    now: Mapping[str, DestinationProfile],
    has_account: Callable[[DestinationProfile, str], bool],
) -> RenamePlan:
    """Pair the stored backlogs with the configured destinations.

    has_account: whether a configured name has the account of a profile.
    """
    has_account = cache(has_account)
    returning = {name for name in now if name in stored and stored[name].is_removed}
    adopted = set(filter(is_spare, returning))
    at_home = {name for name in now if name in stored and has_account(stored[name].latest, name)}

    def is_contested(old: str, new: str, claim: _Evidence) -> bool:
        """Return whether a claim would take a backlog from an account that still wants it."""
        latest = stored[old].latest
        if has_account(latest, new):
            return False
        if claim.has_account:  # an undo, while the name and the account may be unchanged
            return old in at_home and not latest.patterns <= now[new].patterns
        # an edit, while another name may have got the account for the same topics
        heirs = (now[one] for one in now.keys() - at_home if has_account(latest, one))
        return any(overlap(*two) for one in heirs for two in product(latest.filters, one.filters))

    # The replacement of a removed destination gets the former name, and delivers both backlogs.
    merges = {
        (old, new)
        for old, new in product(stored.keys() - now.keys(), returning & at_home)
        if not stored[old].is_removed
        and stored[old].latest.patterns | stored[new].latest.patterns <= now[new].patterns
        and all(has_account(one, new) for one in (stored[old].latest, *stored[old].earlier))
    }
    claims = {
        (old, new): claim
        for old, new in product(stored.keys() - adopted - {new for _, new in merges}, now)
        if (claim := _claim(old, now[new], stored, now, has_account))
        and not is_contested(old, new, claim)
    }
    pairs: dict[str, str] = {}
    while best := next((one for one in claims if _beats_rivals(one, claims)), None):
        pairs[best[0]] = best[1]
        claims = {one: claim for one, claim in claims.items() if not _are_rivals(one, best)}
    new_names = {old: new for old, new in pairs.items() if old != new}
    taken = {new for old, new in new_names.items() if (old, new) not in merges}
    staying = {*adopted, *(at_home - taken - new_names.keys()), *(pairs.keys() - new_names.keys())}
    return RenamePlan(new_names, sorted((stored.keys() & now.keys()) - staying))


def _claim(
    old: str,
    new: DestinationProfile,
    stored: Mapping[str, StoredBacklog],
    now: Container[str],
    has_account: Callable[[DestinationProfile, str], bool],
) -> _Evidence | None:
    """Return the strongest claim of a destination to the backlog under a stored name, if any."""
    backlog, other = stored[old], stored.get(new.name)
    claims = []
    for was in backlog.latest, *backlog.earlier:
        is_latest = was is backlog.latest
        is_last_run = is_latest and not backlog.is_removed
        has_client_id = bool(new.client_id) and was.client_id == new.client_id
        has_default_id = not new.client_id and was.id_name == new.name
        # A client id identifies a removed bridge as well as its name does.
        is_named = was.name == new.name or (is_latest and (has_client_id or has_default_id))
        is_own = (is_last_run or is_named) and has_account(was, new.name)
        if is_own or (is_last_run and old == new.name):
            is_mutual = (
                other is not None
                and not other.is_removed
                and old in now
                and has_account(other.latest, old)
            )
            claim = _Evidence(
                has_client_id=is_own and has_client_id,
                has_patterns=was.patterns <= new.patterns,
                has_account=is_own,
                is_mutual=is_last_run and is_mutual,
                is_undo=was.name == new.name,
                common_patterns=len(was.patterns & new.patterns),
                has_no_other_pattern=was.patterns == new.patterns,
                until_ms=was.until_ms,
            )
            claims.append(claim)
    return max(claims, default=None)


def _are_rivals(one: tuple[str, str], other: tuple[str, str]) -> bool:
    return one[0] == other[0] or one[1] == other[1]


def _beats_rivals(pair: tuple[str, str], claims: Mapping[tuple[str, str], _Evidence]) -> bool:
    rivals = (claim for one, claim in claims.items() if one != pair and _are_rivals(one, pair))
    return all(claim < claims[pair] for claim in rivals)


def spare_name(name: str, used: Container[str]) -> str:
    """Return an unused name that is valid in a configuration, so that a cure can name it."""
    stem = name[:80] + SPARE
    choices = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return next(one for one in choices if one not in used)


def is_spare(name: str) -> bool:
    """Return whether a name is a spare name, under which any account may take over a backlog."""
    return name != original_name(name)


def original_name(name: str) -> str:
    """Return a name without the endings that ``spare_name`` has added."""
    return _SPARE_ENDING.sub("", name)
