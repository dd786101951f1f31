"""The evidence that the outbox has for ``trace``.

A message that a handler fails on leaves the session and moves to the handler's outbox queue. The
session's position is then past the message, so only that queue can tell what became of the message.
The same applies to a message that a ``subscribe`` rejects.
"""

from typing import Final, NamedTuple

from broker_ext.admin import responses
from broker_ext.admin.handlers import qos0_in_memory
from broker_ext.broker import Broker
from broker_ext.inline.delivery import POSTPONED
from broker_ext.inline.kept import is_kept
from broker_ext.inline.retries import queue_of
from broker_ext.wire.home import INLINE
from storage.api import SINK_PREFIX, Entry, Store
from storage.api.outbox import SESSIONS, State

PAGE: Final = 500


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
        if copy.state is State.WAITING and copy.failure is POSTPONED:
            why = "the message is postponed, because the process has ended during its calls"
        elif copy.state is State.WAITING and is_kept(copy):
            why = "the message was queued at the last stop, and comes next"
        if copy.reissue_of:
            why = f"dead letter {copy.reissue_of} was reissued, and {why}"
        return TracedOutcome(outcome, f"{why}: see `amqtt-durable outbox show {copy.id}`", copy.id)
    return of_session


def with_replay(
    broker: Broker, client_id: bytes, entry: Entry | None, first: TracedOutcome
) -> TracedOutcome:
    """Mention a handler's latest replay. The outcome stays, because a replay keeps no results."""
    runner = broker.handlers.runners.get(client_id)
    replay = None if runner is None else runner.client.replay
    if entry is None or replay is None or not replay.has_passed(entry):
        return first
    return first._replace(why=f"{first.why}; a replay has passed the message to the handler")
