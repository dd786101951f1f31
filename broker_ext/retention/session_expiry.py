"""Applies a changed ``session_expiry_interval`` to stored sessions (``storage.api.expiry``)."""

import logging
from typing import Final

from storage.api.expiry import APPLIED_EXPIRY, NEVER_S, ChangeExpiry
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable")

CHANGE_MAX: Final = 500
"""How many consumers one transaction examines."""


class ExpiryOption:
    """The option ``session_expiry_interval`` during one run of the broker."""

    def __init__(self, committer: Committer, interval_s: int | None) -> None:
        self._committer = committer
        self._option_s = NEVER_S if interval_s is None else interval_s
        # an interval of 0 would delete every session at the start
        self._is_due = interval_s != 0
        if interval_s == 0:
            log.warning(
                "session_expiry_interval is 0, so every session ends with its connection and no "
                "messages are queued for it; for sessions that never expire, remove the option"
            )

    async def apply(self) -> None:
        """Give the stored sessions this interval, unless they have it already.

        Call this method before any session expires. Raises StoreError, and can then be repeated.
        """
        committer = self._committer
        if self._is_due and await APPLIED_EXPIRY.read(committer.store) == self._option_s:
            self._is_due = False
        after = 0
        while self._is_due:
            op = ChangeExpiry(self._option_s, committer.clock.now_ms(), after, CHANGE_MAX)
            after = await committer.delete(op)  # expiry must also work on a full disk
            self._is_due = after != 0
