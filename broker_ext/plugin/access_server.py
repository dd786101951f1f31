"""Tells a failure of the server behind amqtt's HTTP topic plugin from a denial.

The plugin answers False to a 403 and to a 503 alike, so its requests are traced for their status.
"""

from __future__ import annotations

import asyncio
import logging
from contextvars import ContextVar
from functools import cache
from http import HTTPStatus
from math import inf
from typing import Any, Final

log = logging.getLogger("amqtt_durable.access")

WARN_EVERY_S: Final = 60.0
_COME_AGAIN: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)

_failure: Final = ContextVar("failure", default="")
"""Why the last request of this task got no verdict, "" = it got one."""


def is_http_plugin(plugin: object) -> bool:
    """Whether a plugin is amqtt's HTTP plugin or a subclass, without importing that."""
    modules = {kind.__module__ for kind in type(plugin).__mro__}
    return "amqtt.contrib.http" in modules and hasattr(plugin, "http")


class AccessServer:
    """Asks one HTTP plugin."""

    def __init__(self, plugin: Any) -> None:
        self._plugin = plugin
        self._warned_s = -inf
        if _trace() not in plugin.http.trace_configs:  # a broker may be started again
            plugin.http.trace_configs.append(_trace())

    async def ask(self, **question: Any) -> bool | None:
        """Return the verdict, None = the server has failed."""
        # the plugin stops before the last packets are handled, and then raises without a request
        _failure.set("its plugin has stopped" if self._plugin.http.closed else "")
        try:
            if await self._plugin.topic_filtering(**question):
                return True
        except Exception:
            if not _failure.get():
                raise
        if not _failure.get():
            return False
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._warned_s + WARN_EVERY_S:
            self._warned_s = now_s
            log.warning("the access server fails (%s): messages wait for it", _failure.get())
        return None


@cache
def _trace() -> Any:
    from aiohttp import TraceConfig  # noqa: PLC0415 - a start without the plugin need not wait

    trace = TraceConfig()
    trace.on_request_end.append(_note_status)
    trace.on_request_exception.append(_note_exception)
    trace.freeze()
    return trace


async def _note_status(_session: object, _context: object, request: Any) -> None:
    status = request.response.status
    has_failed = status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _COME_AGAIN
    _failure.set(f"status {status}" if has_failed else "")


async def _note_exception(_session: object, _context: object, request: Any) -> None:
    _failure.set(type(request.exception).__name__)
