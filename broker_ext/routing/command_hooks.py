"""What the router, the sessions and the outcomes of deliveries tell the commands of ``send``."""

from collections.abc import Container
from typing import Protocol

from broker_ext.routing.waiting import WaitingMessage
from storage.api import Entry


class CommandHooks(Protocol):
    """``commands.devices`` implements this, and ``broker.py`` gives it to the router.

    An ordinary message calls none of the methods. A device is a client id.
    """

    @property
    def queues(self) -> Container[bytes]:
        """The devices that have unsent commands."""
        ...

    @property
    def in_flight(self) -> Container[bytes]:
        """The devices that may still acknowledge a command."""
        ...

    def is_in_backlog(self, device: bytes, offset: int) -> bool:
        """Whether a message of the history is a command to this device without an outcome."""
        ...

    async def subscribed(self, device: bytes) -> bool:
        """Serve a device of ``queues`` that has subscribed. Returns whether a command was sent."""
        ...

    def access_changed(self, device: bytes) -> None:
        """Note that the subscriptions or the rights of an online device may have changed."""
        ...

    def may_have_room(self, device: bytes) -> None:
        """Note that the window of a device may have room again."""
        ...

    def delivery_ended(
        self, device: bytes, topic: bytes, correlation: bytes, expires_ms: int, reason: str
    ) -> None:
        """Note the end of a delivery to a device of ``in_flight``, which may be a command's.

        reason: why the message was dropped, or "" if the device has acknowledged it.
        """
        ...

    def publish(self, one: WaitingMessage) -> None:
        """Publish or drop a command that has left the waiting messages of its topic."""
        ...

    def superseded(self, topic: bytes) -> None:
        """Drop the due commands of a topic with ``keep: latest``, before a newer message."""
        ...

    def replied(self, message: Entry) -> bool:
        """Take a message on one of ``Router.reply_topics``. Returns whether it needs a commit."""
        ...
