"""The evidence that the outbox has for ``trace``.

A message that a handler fails on leaves the session and moves to the handler's outbox queue. The
session's position is then past the message, so only that queue can tell what became of the message.
The same applies to a message that a ``subscribe`` rejects.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from broker_ext.admin import responses
from broker_ext.admin.handlers import qos0_in_memory
from broker_ext.broker import Broker
from broker_ext.inline.retries import queue_of
from broker_ext.wire.home import INLINE
from storage.api import SINK_PREFIX, Store
from storage.api.outbox import SESSIONS, State

PAGE: Final = 500
NEARLY_FULL: Final = 0.9
"""A queue with this share of ``max_dead_bytes`` is assumed to have reached the limit."""


class TracedOutcome(NamedTuple):
    """What became of a message for one consumer, and what proves it.

    outbox_id: The outbox message that is the proof, or 0.
    """

    outcome: responses.Outcome
    why: str
    outbox_id: int = 0


_BY_STATE: Final[dict[State, tuple[responses.Outcome, str]]] = {
    State.WAITING: ("waits", "the message awaits a retry"),
    State.CLAIMED: ("under way", "the message is being retried"),
    State.DONE: ("delivered", "a retry has succeeded"),
    State.DEAD: ("dead letter", "the message will not be retried"),
    State.SUPERSEDED: ("superseded", "the message was superseded before its retry"),
    State.EXPIRED: ("expired", "the message expired before its retry"),
    State.REISSUED: ("lost", "the message failed again after a reissue, and was deleted"),
}
"""The outcome for each state of a message's newest copy. A reissued copy is the newest only if its
successor was deleted first, which happens only to a dead letter."""


async def dead_letter_owners(store: Store, offset: int) -> frozenset[bytes]:
    """Return the ids of the MQTT sessions and sinks for which a message became a dead letter."""
    found: set[bytes] = set()
    for backlog in await store.outbox.backlog():
        if backlog.queue.startswith(INLINE):
            continue
        after = (0, 0)
        while page := await store.outbox.dead_letters(backlog.queue, after, PAGE):
            after = page[-1].ended_ms, page[-1].id
            sink = SINK_PREFIX + backlog.queue
            found.update(
                letter.destination if backlog.queue == SESSIONS else sink
                for letter in page
                if letter.offset == offset
            )
    return frozenset(found)


async def handler_outcome(
    broker: Broker, client_id: bytes, offset: int, of_session: TracedOutcome
) -> TracedOutcome:
    """Correct a session's outcome with the queue of its handler. Other sessions have no queue.

    Read the session first: a message that fails between the two reads is then still found.
    """
    if not client_id.startswith(INLINE):
        return of_session
    if offset in qos0_in_memory(broker, client_id):
        return TracedOutcome("waits", "the message is queued in memory, with QoS 0")
    queue = queue_of(client_id)
    if (copy := await broker.store.outbox.find(queue, offset)) is not None:
        outcome, why = _BY_STATE[copy.state]
        if copy.reissue_of:
            why = f"dead letter {copy.reissue_of} was reissued, and {why}"
        return TracedOutcome(outcome, f"{why}: see `outbox show {copy.id}`", copy.id)
    if of_session.outcome == "delivered" and await _may_be_deleted(broker, queue, offset):
        why = (
            "the handler has taken the message, but dead letters of this age may have been deleted"
        )
        return TracedOutcome("delivered or given up", why)
    return of_session


async def _may_be_deleted(broker: Broker, queue: bytes, offset: int) -> bool:
    """Return whether a message could be a deleted dead letter that the broker does not remember.

    The store does not record which dead letters were deleted. So look for the causes:
    ``keep_dead``, a limit of the queue, and ``outbox drop``. ``outbox purge`` leaves no evidence.
    """
    forgotten = broker.event_service.outcomes.forgotten
    if offset > max([broker.opened.log.head, *forgotten.values()]):
        return False
    outbox, settings = broker.store.outbox, broker.settings
    counts = next((one for one in await outbox.backlog() if one.queue == queue), None)
    if counts is None:
        return False  # the handler has never failed
    stored_ms = await broker.store.stored_ms(offset)  # 0 if the time is unknown
    if 0 < stored_ms < broker.clock.now_ms() - settings.keep_dead_s * 1000:
        return True
    is_large = counts.dead_bytes >= NEARLY_FULL * settings.max_dead_bytes
    if is_large or counts.dead >= settings.max_dead_letters:
        oldest = await outbox.dead_letters(queue, limit=1)
        if not oldest or oldest[0].ended_ms >= stored_ms:
            return True
    after = 0
    while page := await outbox.audit(after, PAGE):
        if any(one.queue == queue and not one.new_id and one.at_ms >= stored_ms for one in page):
            return True
        after = page[-1].number
    return False
