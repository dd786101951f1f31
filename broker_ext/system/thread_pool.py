"""The threads of the client library, which cannot import ``storage.system.threads``.

asyncio's default executor is left to the program, whose own jobs may fill it for minutes.
"""

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Final

THREADS_MAX: Final = 32
"""Further calls wait."""


def pool() -> ThreadPoolExecutor:
    """Return the pool of this process. A forked child has none of its parent's threads."""
    return _pool_of(os.getpid())


def in_pool[T, *Ts](call: Callable[[*Ts], T], *arguments: *Ts) -> asyncio.Future[T]:
    """Make a blocking call in a thread of the pool."""
    return asyncio.get_running_loop().run_in_executor(pool(), call, *arguments)


@cache
def _pool_of(_pid: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(THREADS_MAX, "amqtt-durable-client")
