"""Recognizes a renamed sink or bridge, and moves its record to the new name.

A *destination* is a sink or a bridge. It is renamed if one name loses an address and an account at
the same start as another name gets them. Patterns only choose among several candidates, and a tie
renames nothing.

The former name may still be configured, as after a swap. Its record then first moves to a *spare
name*, where it counts as removed, and so stays parked unless a new name takes it over. But a name
that has kept its patterns may only have had its address corrected, so such a name takes part in a
rename only with a name that has the same patterns.

What a destination left at an earlier start also moves to a spare name, if another account gets its
name. Nobody configures a spare name by accident, so any account may take over under that name.
"""

import hashlib
import logging
import os
from collections.abc import Callable, Container, Mapping
from itertools import chain, count, product
from typing import Final, NamedTuple

from broker_ext.history.followers import UNUSED_S
from broker_ext.history.parked import create_record
from broker_ext.routing.router import Router
from storage.api import Advance, CloseBacklog, Detach, Discard, Op, Snapshot, Subscribe
from storage.api.reports import PARKED_IN, PARKED_OUT

SPARE: Final = ".former"
SALT_BYTES: Final = 16
ROUNDS: Final = 10_000
"""Slows the guessing of a password from its digest, and costs a start a few milliseconds."""


class DestinationProfile(NamedTuple):
    """What tells the destinations of one account apart.

    patterns: a sink's filters, or a bridge's patterns with their directions and prefixes.
    client_id: the written client id of a bridge, or "".
    id_name: the name in the default client id that a bridge has had, or "".
    """

    patterns: frozenset[object]
    client_id: str = ""
    id_name: str = ""


class RenamePlan(NamedTuple):
    """The renames of one start.

    new_names: the new name of each renamed destination, by its former name.
    displaced: the configured names whose record belongs to another destination.
    """

    new_names: dict[str, str]
    displaced: list[str]


def salted(secret: bytes, earlier: bytes = b"") -> bytes:
    """Return a salt and a digest. The result equals ``earlier`` if that has the same secret."""
    salt = earlier[:SALT_BYTES] or os.urandom(SALT_BYTES)
    return salt + hashlib.pbkdf2_hmac("sha256", secret, salt, ROUNDS)


def plan_renames(
    before: Mapping[str, DestinationProfile],
    now: Mapping[str, DestinationProfile],
    has_account: Callable[[str, str], bool],
) -> RenamePlan:
    """Pair the destinations of the last run with the configured destinations.

    has_account: whether a name of the last run had the address and account of a configured name.
    """
    steady = {
        name for name in now if name in before and before[name].patterns == now[name].patterns
    }
    candidates = {
        (old, new): _likeness(old, before[old], new, now[new])
        for old, new in product(before, now)
        if (before[old].patterns == now[new].patterns or steady.isdisjoint((old, new)))
        and has_account(old, new)
    }
    pairs: dict[str, str] = {}
    while best := next((one for one in candidates if _beats_rivals(one, candidates)), None):
        pairs[best[0]] = best[1]
        candidates = {one: rank for one, rank in candidates.items() if not _are_rivals(one, best)}
    new_names = {old: new for old, new in pairs.items() if old != new}
    undecided = {name for pair in candidates for name in pair if (name, name) not in candidates}
    moving = {*new_names, *new_names.values(), *undecided}
    return RenamePlan(new_names, sorted(moving & before.keys() & now.keys()))


def _likeness(old: str, was: DestinationProfile, new: str, now: DestinationProfile) -> list[int]:
    """Return the evidence for a pair, with the strongest kind first."""
    return [
        bool(now.client_id) and was.client_id == now.client_id,
        was.patterns == now.patterns,
        old == new,
        not now.client_id and was.id_name == new,
        len(was.patterns & now.patterns),
    ]


def _are_rivals(one: tuple[str, str], other: tuple[str, str]) -> bool:
    return one[0] == other[0] or one[1] == other[1]


def _beats_rivals(pair: tuple[str, str], candidates: Mapping[tuple[str, str], list[int]]) -> bool:
    rivals = (rank for one, rank in candidates.items() if one != pair and _are_rivals(one, pair))
    return all(rank < candidates[pair] for rank in rivals)


def spare_name(name: str, used: Container[str]) -> str:
    """Return an unused name that is valid in a configuration, so that a cure can name it."""
    stem = name[:80] + SPARE
    choices = chain([stem], (f"{stem}-{number}" for number in count(2)))
    return next(one for one in choices if one not in used)


def is_spare(name: str) -> bool:
    """Return whether a name is a spare name, under which any account may take over a backlog."""
    return SPARE in name


def log_takeover(log: logging.Logger, kind: str, old: str, new: str) -> None:
    """Log a rename as a warning, which a program shows without any setup of logging."""
    log.warning("%s %r takes over the backlog of %r", kind, new, old)


def log_displacement(log: logging.Logger, kind: str, name: str, spare: str) -> None:
    """Log that a backlog stays parked under a spare name."""
    log.warning(
        "%s %r may not have the address and account of the removed %s of that name, whose "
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
