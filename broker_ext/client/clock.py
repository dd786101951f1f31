"""The clock functions of the client library, which must not import the store's clock."""

import time
from typing import Final

block_s: Final = time.sleep
"""The ``sleep`` to use while holding a lock.

If gevent patches ``time`` after this import, existing locks stay native. Switching to a greenlet
that needs such a lock would then block the process for ever.
"""


def monotonic_s() -> float:
    """Return the monotonic time in seconds, for measuring pauses."""
    return time.monotonic()


def wall_s() -> float:
    """Return seconds since 1970, for deadlines that outlive the process."""
    return time.time()


def sleep_s(seconds: float) -> None:
    """Block the calling thread."""
    time.sleep(seconds)
