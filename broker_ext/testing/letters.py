"""Reads the dead letters of a handler."""

from dataclasses import dataclass

from broker_ext.hosting.broker import DurableBroker
from broker_ext.inline.envelope import RetryEnvelope
from broker_ext.inline.failures import REJECT_CALL
from broker_ext.inline.retries import queue_of
from broker_ext.wire.home import INLINE
from storage.api.outbox import Message


@dataclass(frozen=True, slots=True)
class HandlerDeadLetter:
    """A message that a handler has rejected, or has failed on until its last retry.

    id: the message's ``id``.
    topic: the topic name.
    payload: the payload.
    reason: the type and the text of the exception, or the reason of ``reject``, or "".
    """

    id: str
    topic: str
    payload: bytes
    reason: str


async def dead_letters(broker: DurableBroker, name: str) -> list[HandlerDeadLetter]:
    """Return the dead letters of a handler or an open subscription, oldest first.

    Await ``handlers_idle`` first. Raises LookupError for an unknown name, and RuntimeError if the
    broker is not running.
    """
    core, client_id = broker.plugin.broker, INLINE + name.encode()
    if core is None:
        raise RuntimeError("the broker is not running")
    if client_id not in core.inline.open:
        raise LookupError(f"there is no handler named {name!r}")
    await core.committer.barrier()
    stored: list[Message] = []
    after = 0, 0
    while page := await core.committer.store.outbox.dead_letters(queue_of(client_id), after):
        stored += page
        after = page[-1].ended_ms, page[-1].id
    return [
        HandlerDeadLetter(
            RetryEnvelope.of(one).id,
            one.message.topic.decode(),
            one.message.payload,
            rejection_reason(one.said),
        )
        for one in stored
        if one.message is not None
    ]


def rejection_reason(said: bytes) -> str:
    """Return the stored text of a failure, without the mark of a call of ``reject``."""
    return said.removeprefix(REJECT_CALL).removeprefix(b": ").decode(errors="replace")
