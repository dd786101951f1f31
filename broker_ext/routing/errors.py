"""The error of a broker that has no room for what a program publishes."""

from storage.api.errors import StoreFull


class LimitReached(StoreFull, ValueError):
    """The retained messages, the delayed messages or the commands are at a limit.

    The message may fit later, so ``reject_on`` does not apply to this error.
    """
