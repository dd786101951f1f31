"""Notices the messages of a webhook that keep failing while its endpoint accepts other messages.

Such messages do not pause the webhook, and become dead letters only after a day of retries. The
operator must hear of them much earlier. They are tracked in memory, so after a restart the webhook
reports a message again when its next attempt fails.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from storage.api.outbox import FOREVER_MS, Message

KEEP_FAILING: Final = "some messages keep failing"
ATTEMPTS_MIN: Final = 5
"""The failed attempts after which a message is reported: about 13 minutes with the default delays.

The sixth attempt follows 30 minutes later, which would be too late for an alert.
"""
AGE_MIN_MS: Final = 600_000
"""A younger message is not reported, so that a fast ``retry`` raises no alarm for a short fault."""


class FailingMessages:
    """The messages of one webhook that await a retry after many failed attempts."""

    def __init__(self) -> None:
        self._deadlines_ms: dict[int, int] = {}
        """When each message expires, by its id."""
        self._cause = ""

    @property
    def trouble(self) -> str:
        """Describe the failures, or return "" if no message keeps failing."""
        return f"{KEEP_FAILING} ({self._cause})" if self._deadlines_ms else ""

    def note_failure(self, message: Message, cause: str, now_ms: int) -> None:
        """Note a failed attempt that will be retried. ``message`` is as it was claimed."""
        assert message.message is not None, "a claimed message has a body"
        if message.attempts + 1 < ATTEMPTS_MIN or now_ms - message.created_ms < AGE_MIN_MS:
            return
        if not self._deadlines_ms:  # each change of the text would be logged
            self._cause = cause
        self._deadlines_ms[message.id] = message.message.expires_ms or FOREVER_MS

    def note_ended(self, ids: Iterable[int]) -> None:
        """Forget messages that will not be sent again."""
        for number in ids:
            self._deadlines_ms.pop(number, None)

    def note_expired(self, now_ms: int) -> None:
        """Forget the expired messages, of which the store reports only the number."""
        self.note_ended([number for number, at_ms in self._deadlines_ms.items() if at_ms <= now_ms])
