"""Distinguishes an outage of the server behind amqtt's HTTP plugins from a denial.

These plugins return False for both a 403 and a 503, so an outage would look like a denial and drop
messages. This module traces the plugins' HTTP requests to learn the status.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from contextvars import ContextVar
from functools import cache
from http import HTTPStatus
from math import inf
from typing import Any, Final

from broker_ext.access.errors import LoginRefusedError
from broker_ext.plugin.answers import final_answer
from broker_ext.wire import Reason

log = logging.getLogger("amqtt_durable.access")

WARN_EVERY_S: Final = 60.0
_COME_AGAIN: Final = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)

_failure: Final = ContextVar("failure", default="")
"""Why the current task's last request failed. Empty if the server allowed or denied the request."""


def is_http_plugin(plugin: object) -> bool:
    """Whether a plugin is amqtt's HTTP plugin or a subclass. Does not import amqtt's module."""
    modules = {kind.__module__ for kind in type(plugin).__mro__}
    return "amqtt.contrib.http" in modules and hasattr(plugin, "http")


class AccessServer:
    """Wraps one HTTP plugin, and reports failures of its server separately from denials."""

    def __init__(self, plugin: Any) -> None:
        self._plugin = plugin
        self._warned_s = -inf
        if _trace() not in plugin.http.trace_configs:  # a broker may be started again
            plugin.http.trace_configs.append(_trace())

    async def ask(self, **question: Any) -> bool | None:
        """Return whether the server allows an action on a topic, or None if the server failed."""
        answer = await self._request(
            self._plugin.topic_filtering(**question), "messages wait for it"
        )
        return None if isinstance(answer, str) else bool(answer)

    async def authenticate(self, *, session: Any) -> bool | None:
        """Answer as the plugin does. Raises LoginRefusedError if the server has failed."""
        answer = await self._request(self._plugin.authenticate(session=session), "logins fail")
        if isinstance(answer, str):
            raise LoginRefusedError(
                Reason.SERVER_UNAVAILABLE, f"the access server fails ({answer})"
            )
        return answer

    async def _request(self, asking: Awaitable[Any], effect: str) -> bool | str | None:
        """Return the plugin's answer, or why the server has failed.

        effect: what a failure means for clients, for the log.
        """
        # the plugin stops before the last packets are handled, and then raises without a request
        _failure.set("its plugin has stopped" if self._plugin.http.closed else "")
        try:
            answer = await final_answer(asking)
            if answer or not _failure.get():
                return None if answer is None else bool(answer)
        except Exception:
            if not _failure.get():
                raise
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._warned_s + WARN_EVERY_S:
            self._warned_s = now_s
            log.warning("the access server fails (%s): %s", _failure.get(), effect)
        return _failure.get()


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
