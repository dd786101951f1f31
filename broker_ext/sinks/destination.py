"""``Destination``, which each kind of sink implements."""

from collections.abc import Callable
from typing import Protocol

from broker_ext.connections.connection_set import ConnectionSet
from broker_ext.sinks.outgoing import Outgoing
from broker_ext.sinks.send_result import SendResult
from storage.system.clock import Clock


class Destination(Protocol):
    """Sends to one kind of destination."""

    window: int
    """How many sends may be in flight. The number may change."""
    ordered: bool
    """Whether messages are sent in the order of the history."""
    is_ready: bool
    """Whether messages can be sent now."""
    problem: str
    """What is wrong with the connection, or "" if it works. The text has no secret."""

    @property
    def account(self) -> bytes:
        """The address and the credentials, as of the last ``read_files``. Contains secrets.

        It is b"" after ``pause``.
        """
        ...

    async def open(
        self, on_change: Callable[[], None], db_id: str, connection_set: ConnectionSet
    ) -> None:
        """Prepare to send, without waiting for a connection. Call ``read_files`` first.

        on_change: called when ``is_ready`` becomes true or ``problem`` changes.
        db_id: the identity of the store.
        connection_set: what the broker's MQTT connections share.
        """
        ...

    def read_files(self) -> None:
        """Load secrets and certificates. May be called again while messages are being sent.

        Raises ValueError, which names the unusable file, and then changes nothing.
        """
        ...

    def pause(self, reason: str) -> None:
        """Send nothing until ``read_files``. Call this instead of the first ``read_files``."""
        ...

    def renewed(self, clock: Clock) -> Destination:
        """Return a sender that is not open yet, and has this sender's credentials."""
        ...

    async def send(self, outgoing: Outgoing) -> SendResult:
        """Send one message and wait for the answer.

        An ordered sender must write before its first await. If the call is cancelled, the message
        may have been sent.
        """
        ...

    async def close(self) -> None:
        """Close connections. May be called twice."""
        ...
