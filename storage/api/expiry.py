"""Applies a changed ``session_expiry_interval`` to the sessions that are offline.

| session                                        | new interval                            |
|------------------------------------------------|-----------------------------------------|
| MQTT 3.1 and 3.1.1                             | the option                              |
| MQTT 5, which got less than the client asked   | the option, up to what the client asked |
| MQTT 5, with the client's own interval         | unchanged                               |

A longer interval counts from the same time as before. A shorter interval counts from the change,
so the change itself deletes no session. But a shorter interval never postpones an expiry.
"""

from dataclasses import dataclass
from typing import Final

from storage.api.outcome import Operation
from storage.api.records import Consumer, is_client_or_handler
from storage.api.states import StateKind

NEVER_S: Final = 0xFFFF_FFFF
"""The Session Expiry Interval of a session that never expires (MQTT 5, section 3.1.2.11.2)."""
APPLIED_EXPIRY: Final = StateKind[int](b"\x00session-expiry", int)
"""The ``ChangeExpiry.option_s`` that all sessions have. The state is missing during a change."""


@dataclass(frozen=True, slots=True)
class ChangeExpiry(Operation[int]):
    """Apply the option to some consumers. The last operation of a change stores APPLIED_EXPIRY.

    option_s: the value of ``session_expiry_interval``, or NEVER_S if the option is not set.
    after: begin after the consumer with this id.
    limit: how many consumers to examine.

    Outcome: ``after`` for the next operation, or 0 if the change is complete.
    """

    option_s: int
    now_ms: int
    after: int
    limit: int


def changed_expiry(
    consumer: Consumer, op: ChangeExpiry, *, has_subscriptions: bool
) -> tuple[int | None, int] | None:
    """Return the new ``expiry_s`` and ``expiry_from_ms`` of a consumer, or None if both stay."""
    is_notice = consumer.notice.is_reset and not has_subscriptions
    if is_notice or not consumer.detached_ms or not is_client_or_handler(consumer.client_id):
        return None
    if consumer.version == 5 and not consumer.asked_expiry_s:
        return None
    old_s = NEVER_S if consumer.expiry_s is None else consumer.expiry_s
    new_s = min(op.option_s, consumer.asked_expiry_s or NEVER_S)
    if old_s in {0, new_s}:  # with 0, the session has ended with its connection
        return None
    if new_s > old_s:
        return None if new_s == NEVER_S else new_s, consumer.expiry_from_ms
    if consumer.deadline_ms is None:
        return new_s, op.now_ms
    return new_s, min(op.now_ms, consumer.deadline_ms - new_s * 1000)
