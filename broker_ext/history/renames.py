"""Decides which sink or bridge gets each stored backlog at a start, and moves the records.

A *destination* is a sink or a bridge, and its *account* includes its address. A configured
destination can claim a backlog in three ways:

- *Rename:* it has the account that the backlog had in the last run.
- *Undo:* it has a name and an account that the backlog has had together, within the last week.
- *Edit:* it has the name that the backlog had in the last run.

The strongest claim wins, and a tie moves nothing. A backlog that loses its name first moves to a
*spare name*, where it stays parked unless a claim has won it. Nobody configures a spare name by
accident, so any account may take over under that name.
"""

import hashlib
import logging
import os
import re
from collections.abc import Callable, Container, Iterable, Mapping
from functools import cache
from itertools import chain, count, product
from typing import Final, NamedTuple

from broker_ext.history.followers import UNUSED_S
from broker_ext.history.parked import create_record
from broker_ext.routing.router import Router
from storage.api import Advance, CloseBacklog, Detach, Discard, Op, Snapshot, Subscribe
from storage.api.reports import PARKED_IN, PARKED_OUT

SPARE: Final = ".former"
_SPARE_ENDING: Final = re.compile(rf"({re.escape(SPARE)}(-[0-9]+)?)+\Z")
SALT_BYTES: Final = 16
ROUNDS: Final = 10_000
"""Slows the guessing of a password from its digest, and costs a start a few milliseconds."""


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
        return *recent(others, now_ms), latest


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
    has_account: bool
    is_mutual: bool
    """The name is unchanged, or two names are swapped. No earlier profile overrides that."""
    is_undo: bool
    is_same_name: bool
    has_default_id: bool
    common_patterns: int
    is_last_run: bool
    until_ms: int


def recent(profiles: Iterable[DestinationProfile], now_ms: int) -> tuple[DestinationProfile, ...]:
    """Return the earlier profiles to which a backlog can still return."""
    return tuple(one for one in profiles if now_ms - one.until_ms <= UNUSED_S * 1000)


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
                has_patterns=was.patterns == new.patterns,
                has_account=is_own,
                is_mutual=is_last_run and is_mutual,
                is_undo=was.name == new.name,
                is_same_name=old == new.name,
                has_default_id=has_default_id,
                common_patterns=len(was.patterns & new.patterns),
                is_last_run=is_last_run,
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


def log_takeover(log: logging.Logger, kind: str, old: str, new: str) -> None:
    """Log a rename as a warning, which a program shows without any setup of logging."""
    log.warning("%s %r takes over the backlog of %r", kind, new, old)


def log_displacement(log: logging.Logger, kind: str, name: str, spare: str) -> None:
    """Log that a backlog stays parked under a spare name."""
    log.warning(
        "%s %r may not be the same destination as the former %s of that name, whose "
        "backlog and dead letters are now kept as %r; to deliver them, give a %s that name",
        *(kind, name, kind, spare, kind),
    )


async def record_moves(router: Router, old_id: bytes, new_id: bytes) -> list[Op]:
    """Return the operations that move a record and its parked messages to another name.

    Submit them together, before the destination starts. The list is empty if there is no record, or
    if a record of the new name cannot take over the backlog. Raises StoreError.
    """
    store = router.committer.store
    sources = {
        suffix: source
        for suffix in (b"", PARKED_OUT, PARKED_IN)
        if (source := await store.snapshot(old_id + suffix)) is not None
    }
    earlier = await store.snapshot(new_id)
    if earlier is not None and earlier.subscriptions:
        return _merge(router, sources[b""], earlier) if sources.keys() == {b""} else []
    ops: list[Op] = []
    for suffix, source in sources.items():
        ops += await _move(router, source, new_id + suffix, is_parked=bool(suffix))
    return ops


async def _move(router: Router, source: Snapshot, new_id: bytes, *, is_parked: bool) -> list[Op]:
    """Each filter keeps its number of subscribers, so the router need not know."""
    record, committer = source.consumer, router.committer
    user = new_id if record.user == record.client_id else record.user
    # With an expiry, the destination still counts as new if this start is interrupted.
    target = (await create_record(router, new_id, user, record.login)).consumer
    # A session keeps its expiry, which tells the bridge that retained changes were not tracked.
    expiry_s = UNUSED_S if is_parked else record.expiry_s
    new = target.id, target.incarnation
    ops: list[Op] = [
        Subscribe(*new, source.subscriptions, exact=True, cursor=record.cursor),
        Advance(
            *new,
            claims=source.claims,
            held=list(source.copies.items()),
            received=list(source.inbound),
            next_packet_id=record.next_packet_id,
        ),
        Detach(*new, committer.clock.now_ms(), expiry_s, qos0_after=record.qos0_after),
        *_deletion(source, committer.last),
    ]
    if record.dropped is not None:
        ops.append(CloseBacklog(target.id, record.dropped.last_offset(committer.last)))
    return ops


def _merge(router: Router, source: Snapshot, target: Snapshot) -> list[Op]:
    """Give a backlog to a removed destination that is restored, and is at least as far behind."""
    in_flight = (offset - 1 for claim in source.claims for offset in claim.unacknowledged())
    position = min([source.consumer.cursor, *in_flight])
    if source.copies or position < target.consumer.cursor:
        return []
    queueing = tuple(
        one._replace(from_offset=max(one.from_offset, position))
        for one in source.subscriptions
        if one.qos
    )
    own = {one.filter for one in target.subscriptions if one.qos}
    for topic_filter in own.intersection(one.filter for one in queueing):
        router.count(topic_filter, -1)
    new, committer = (target.consumer.id, target.consumer.incarnation), router.committer
    released = [one for one in target.inbound if one not in source.inbound]
    return [
        Subscribe(*new, queueing),
        Advance(*new, received=list(source.inbound), released=released),
        Detach(*new, committer.clock.now_ms(), source.consumer.expiry_s),
        *_deletion(source, committer.last),
    ]


def _deletion(source: Snapshot, last: int) -> tuple[Op, Op]:
    """Empty a record before it is deleted, so that the deletion causes no receipts."""
    old = source.consumer.id, source.consumer.incarnation
    emptied = Advance(*old, cursor=last, settled=[claim.number for claim in source.claims])
    return emptied, Discard(*old, through=last)
