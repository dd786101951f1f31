"""How an inline subscription reports a 409 or 410."""

from storage.api.errors import ResumeRefused


class MessagesLost(ResumeRefused):
    """A handler or an ``InlineSubscription`` has missed messages, or may have missed messages.

    New messages are being queued again. A handler gets the exception in its ``on_loss``, until
    that function has returned. A subscription raises the exception once, so subscribe again to
    continue.

    name: the name of the subscription.
    code: 410 if queued messages were deleted, or 409 if the store was restored or replaced.
    reason: a stable name for the cause, such as ``history-pruned`` or ``generation-changed``.
    """

    def __init__(self, name: str, code: int, reason: str) -> None:
        self.args = name, code, reason
        self.name = name
        self.code = code  # type: ignore[misc] # the other errors have one code for each class
        self.reason = reason

    def __repr__(self) -> str:
        return f"MessagesLost{self.args}"

    def __str__(self) -> str:
        return f"subscription {self.name!r} may have missed messages ({self.code} {self.reason})"
