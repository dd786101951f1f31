"""The interface through which the router uses the shared log of ``broker_ext.shards``.

With shards, a published message is not routed immediately. The message is appended to the shared
log, and each shard routes the message when reading that log.
"""

from collections.abc import Awaitable, Sequence
from typing import Protocol

from broker_ext.wire import BRIDGE_STATES
from storage.api import Entry


def is_local(topic: bytes) -> bool:
    """Return whether a topic is about one shard, and stays out of the log."""
    return topic.startswith(b"$SYS/") and not topic.startswith(BRIDGE_STATES)


class SharedLog(Protocol):
    """One shard's write access to the shared log. The messages have no offsets yet."""

    def publish(self, message: Entry) -> Awaitable[None]:
        """Append a message. The result is ready when this shard has read it from the log."""
        ...

    def retain(self, message: Entry) -> Awaitable[None]:
        """Like ``publish``, but only retain the message. An empty payload clears the topic."""
        ...

    def publish_after_commit(self, messages: Sequence[Entry]) -> None:
        """Store messages with the open batch, and append each exactly once after the commit."""
        ...
