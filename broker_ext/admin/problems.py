"""The operation ``problems``, which tells operators why clients do not work.

``broker_ext.metrics.problems`` detects the problems. This module selects and formats them.
"""

import heapq
from collections import Counter
from collections.abc import Sequence
from typing import Final

from broker_ext.admin import responses
from broker_ext.admin.arguments import PAGE_MAX, name_of
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from broker_ext.metrics.problem_kinds import RANKS, ClientProblem, ProblemKind
from broker_ext.sessions.follower import follower_position

PUBLISHERS_MAX: Final = 5
FOLLOWERS_MAX: Final = 100


async def problems(
    broker: Broker, *, client_id: str | None = None, limit: int = 100
) -> responses.ProblemReport:
    """List the clients that do not work and why, the followers, and the heaviest publishers.

    client_id: Only this client's problems are listed, also those older than 15 minutes.
    """
    limit = min(max(limit, 1), PAGE_MAX)
    if client_id is None:
        counts, rows = problem_counts(broker), [_row(broker, one) for one in _worst(broker, limit)]
    else:
        rows = problems_of(broker, name_of(client_id))
        counts = _with_all_kinds(Counter(row["kind"] for row in rows))
    counted = broker.connection_set.publishers
    publishers: list[responses.PublisherRow] = [
        {"client_id": text_of(one.client_id), "messages": one.messages, "bytes": one.bytes}
        for one in counted.heaviest()
        if client_id is None or one.client_id == name_of(client_id)
    ]
    return {
        "counts": counts,
        "problems": rows[:limit],
        "more": sum(counts.values()) > limit,
        "publishers": heaviest(publishers),
        "publishers_since_ms": counted.since_ms,
        "followers": [one for one in followers(broker) if client_id in (None, one["client_id"])],
    }


async def gap_dismiss(broker: Broker, *, client_id: str) -> responses.Dismissed:
    """End the problem ``handler_gap`` of one handler or subscription, until its next loss.

    client_id: The client id that ``problems`` lists, such as ``$inline/readings``.
    """
    was_listed = broker.losses.program_gaps.dismiss(name_of(client_id))
    await broker.committer.barrier()
    return {"dismissed": was_listed}


def followers(broker: Broker) -> list[responses.FollowerRow]:
    """Describe the online and offline followers with the largest lag, largest first."""
    known = broker.events.problems.followers
    positions: dict[bytes, tuple[int, int]] = dict(known.offline)
    for client_id in known.online:
        session = broker.registry.owners.get(client_id)
        if session is not None and session.subscriber.followers:
            positions[client_id] = follower_position(session.subscriber), 0
    slowest = heapq.nsmallest(FOLLOWERS_MAX, positions.items(), key=lambda item: item[1])
    head = broker.committer.head
    return [
        {"client_id": text_of(client_id), "lag": max(head - offset, 0), "left_ms": left_ms}
        for client_id, (offset, left_ms) in slowest
    ]


def heaviest(publishers: Sequence[responses.PublisherRow]) -> list[responses.PublisherRow]:
    """Return the publishers with the largest part of the messages or the bytes, largest first."""
    messages = sum(one["messages"] for one in publishers)
    size = sum(one["bytes"] for one in publishers) or 1
    return heapq.nsmallest(
        PUBLISHERS_MAX,
        publishers,
        key=lambda one: (-max(one["messages"] / messages, one["bytes"] / size), one["client_id"]),
    )


def problem_counts(broker: Broker) -> dict[str, int]:
    """Return the number of clients that have a problem now, for every kind."""
    current = broker.events.problems.current(broker.clock.now_ms(), broker.registry.owners)
    return _with_all_kinds(Counter(kind for kind, _, _ in current))


def problems_of(broker: Broker, client_id: bytes) -> list[responses.ProblemRow]:
    """Describe the problems of one client."""
    return [_row(broker, problem) for problem in _of(broker, client_id)]


def troubled_clients(broker: Broker, limit: int) -> list[bytes]:
    """Return the client ids of the worst current problems."""
    return [problem.client_id.encode() for problem in _worst(broker, limit)]


def _of(broker: Broker, client_id: bytes) -> list[ClientProblem]:
    is_online = client_id in broker.registry.owners
    return broker.events.problems.of(text_of(client_id), broker.clock.now_ms(), is_online=is_online)


def _worst(broker: Broker, limit: int) -> list[ClientProblem]:
    """Return up to ``limit`` current problems, sorted by kind.

    The list is filled round-robin by kind, so that a flood of refusals hides no other problem.
    """
    by_kind: dict[ProblemKind, list[tuple[int, str]]] = {kind: [] for kind in ProblemKind}
    current = broker.events.problems.current(broker.clock.now_ms(), broker.registry.owners)
    for kind, times, client_id in current:
        by_kind[kind].append((-times, client_id))
    turns = [
        (turn, RANKS[kind], client_id, kind)
        for kind, clients in by_kind.items()
        for turn, (_, client_id) in enumerate(heapq.nsmallest(limit, clients))
    ]
    chosen = sorted(heapq.nsmallest(limit, turns), key=lambda turn: RANKS[turn[3]])
    return [
        problem
        for _, _, client_id, kind in chosen
        for problem in _of(broker, client_id.encode())
        if problem.kind is kind
    ]


def _with_all_kinds(counts: Counter[ProblemKind]) -> dict[str, int]:
    return {kind.value: counts[kind] for kind in ProblemKind}


def _row(broker: Broker, problem: ClientProblem) -> responses.ProblemRow:
    runner = broker.handlers.runners.get(problem.client_id.encode())
    seen_ms = None if runner is None else runner.monitor.last_seen_ms(problem.kind)
    last_ms = problem.last_ms if seen_ms is None else seen_ms or problem.since_ms
    return {
        "client_id": problem.client_id,
        "kind": problem.kind,
        "times": problem.times,
        "since_ms": min(problem.since_ms, last_ms),
        "last_ms": last_ms,
        "text": problem.text,
    }
