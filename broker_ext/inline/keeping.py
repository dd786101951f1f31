"""Keeps a handler's queued QoS 0 messages across a normal stop.

QoS 0 messages for an online session wait in memory, and QoS 0 is the default of most clients. So
each deploy would lose what a busy handler has not reached yet. Instead, the stop moves those
messages to the handler's outbox queue, from which they come first after the next start.

So kept messages can overtake older QoS 1 and 2 messages, and a second stop during that backlog can
reorder QoS 0 messages. Nothing is kept while the store cannot write.
"""

import asyncio
from collections import deque
from typing import Final

from broker_ext.inline.client import InlineClient
from broker_ext.inline.delivery import InlineDelivery
from broker_ext.metrics.counters import DropReason
from storage.api.errors import StoreUnavailable

KEEPING_S: Final = 5.0
"""How long a stop spends on storing, at most."""
STEP: Final = 1000
"""How many messages one commit stores, so that the time limit can take effect between commits."""


async def keep_qos0(client: InlineClient, *, closes: bool = False) -> None:
    """Store the QoS 0 messages of a stopped handler, and report those that cannot be stored.

    closes: the broker runs on. So the session goes offline first, and newer messages are queued.
    """
    if client.retries is None:
        return
    messages, due_ms = deque(client.take_qos0()), client.retries.keeping_ms()
    if closes:
        client.close()
    if not messages:
        return
    registry = client.sessions.registry
    reason = "queue_qos0 is off"
    if registry.parts.router.queues_qos0:
        try:
            async with asyncio.timeout(KEEPING_S):
                await _store(client, messages, due_ms)
        except TimeoutError:
            reason = f"they were not stored within {KEEPING_S:g} s"
        except StoreUnavailable:
            reason = "the store cannot write, or is full"
    if messages:
        registry.parts.router.metrics.drop(DropReason.SLOW_CLIENT, len(messages))
        client.sessions.failures.dropped_at_stop(client.client_id, len(messages), reason)


async def _store(client: InlineClient, messages: deque[InlineDelivery], due_ms: int) -> None:
    """Remove the messages from the deque as they are committed."""
    assert client.retries is not None, "a handler has a name"
    committer = client.sessions.registry.committer
    while messages:
        if not committer.takes_qos0:
            raise StoreUnavailable("the store takes no QoS 0 messages")
        step = min(len(messages), STEP)
        client.retries.keep((messages[at] for at in range(step)), due_ms)
        await committer.barrier(fails_if_full=True)
        for _ in range(step):
            messages.popleft()
        messages += client.take_qos0()  # a shard receives messages until its session ends
