"""Waits for a condition that nothing signals, by polling it."""

import asyncio
import inspect
import time

TIMEOUT_S = 30.0
"""The default limit of a wait. It is long enough for a process to start on a loaded machine."""

REPLY_TIMEOUT_S = 20.0
"""The limit of a wait for a packet or a response from a running server."""


def wait_until(condition, message="the condition is still false", *, timeout_s=TIMEOUT_S):
    """Block until ``condition()`` returns a true value, and return that value.

    Raises AssertionError with ``message`` after ``timeout_s``.
    """
    started_s = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - started_s
        assert waited_s < timeout_s, f"after {timeout_s} s: {message}"
        time.sleep(_interval_s(waited_s))
    return value


async def until(condition, *, timeout_s=TIMEOUT_S):
    """Like ``wait_until``, but let the event loop run. ``condition`` may be a coroutine function.

    Raises TimeoutError after ``timeout_s``, even if ``condition`` itself is still waiting.
    """
    started_s = time.monotonic()
    async with asyncio.timeout(timeout_s):
        while True:
            value = condition()
            if inspect.isawaitable(value):
                value = await value
            if value:
                return value
            await asyncio.sleep(_interval_s(time.monotonic() - started_s))


def _interval_s(waited_s):
    """Poll less often as a wait grows, to leave the CPU to the processes under test."""
    return min(0.002 + waited_s / 50, 0.1)
