"""Implements the outbox: durable queues with leases, retries and dead letters.

``storage.api.outbox`` defines the interface. Programs can also import its names from here.
"""

from storage.api.outbox import (
    ATTEMPTS_MAX,
    CLAIM_BYTES_MAX,
    CLAIM_MESSAGES_MAX,
    LIVE,
    MOVES,
    QUEUE_BYTES_MAX,
    RETRY_DELAYS_MS,
    SESSIONS,
    AuditRecord,
    Backlog,
    Claimed,
    ClaimNext,
    Credential,
    DeadLetter,
    Enqueue,
    Enqueued,
    Extend,
    Failure,
    Message,
    MessageEvent,
    OutboxOp,
    OutboxReads,
    Purge,
    PurgeOutcome,
    Reap,
    Reaped,
    Reissue,
    ReissueOutcome,
    Release,
    Settle,
    State,
)
from storage.outbox.schedule import Schedule

# their names in earlier releases
Event = MessageEvent
Purged = PurgeOutcome
Reissued = ReissueOutcome

__all__ = [
    "ATTEMPTS_MAX",
    "CLAIM_BYTES_MAX",
    "CLAIM_MESSAGES_MAX",
    "LIVE",
    "MOVES",
    "QUEUE_BYTES_MAX",
    "RETRY_DELAYS_MS",
    "SESSIONS",
    "AuditRecord",
    "Backlog",
    "ClaimNext",
    "Claimed",
    "Credential",
    "DeadLetter",
    "Enqueue",
    "Enqueued",
    "Event",
    "Extend",
    "Failure",
    "Message",
    "OutboxOp",
    "OutboxReads",
    "Purge",
    "Purged",
    "Reap",
    "Reaped",
    "Reissue",
    "Reissued",
    "Release",
    "Schedule",
    "Settle",
    "State",
]
