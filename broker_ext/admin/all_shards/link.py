"""Sends HTTP requests to the control socket of one shard, with a connection per request.

A slow operation and a frozen process look alike to the caller. While a response is late, the link
therefore probes ``/health/live``. If the probe times out, the shard counts as *silent*, and
requests fail immediately until the shard answers a probe again.
"""

import asyncio
import json
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final, Protocol

from broker_ext.admin.client import SOCKET_NAME
from broker_ext.admin.errors import CannotOperate, OperationRefused
from storage.system.tasks import spawn
from storage.system.unix_sockets import address

LATE_S: Final = 1.0
"""How long a request waits for its response before the shard is probed."""
SILENT_S: Final = 4.0
"""The timeout of a probe. A shard has to import aiohttp before its first response."""
ANSWER_S: Final = 20.0
"""The timeout of a request to a shard. Shorter than the timeout of the operator's request."""
REQUESTS_MAX: Final = 8
"""The most concurrent requests to one shard. They fit into its socket's listen backlog."""

SILENT: Final = "its process does not answer"
_LIVE: Final = b"GET /health/live HTTP/1.0\r\n\r\n"


class Unreachable(CannotOperate):
    """A shard gives no answer. The text says why, and does not name the shard.

    was_asked: Whether the request may have reached the shard.
    """

    def __init__(self, reason: str, *, was_asked: bool = False) -> None:
        super().__init__(reason)
        self.was_asked = was_asked


class ShardLink(Protocol):
    """Calls admin operations on one shard."""

    async def call(self, name: str, arguments: Mapping[str, Any]) -> Any:
        """Carry out one operation, and return its result. Raises Unreachable, OperationRefused."""
        ...


class SocketLink:
    """The ``ShardLink`` to the process that serves a directory. Call ``close`` at the end."""

    def __init__(self, directory: Path) -> None:
        self._path = directory.absolute() / SOCKET_NAME
        self._request_slots = asyncio.Semaphore(REQUESTS_MAX)
        self._probing: asyncio.Task[None] | None = None
        self._is_silent = False

    async def call(self, name: str, arguments: Mapping[str, Any]) -> Any:
        # ASCII escapes could make the body longer than the operator's request, so only lone
        # surrogates are escaped.
        body = json.dumps(arguments, ensure_ascii=False).encode(errors="backslashreplace")
        head = f"POST /api/{name} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n"
        status, content = await self._request(head.encode() + body)
        try:
            answer = json.loads(content)
            if status == HTTPStatus.OK:
                return answer["result"]
            message = answer["error"]["message"]
        except ValueError, LookupError, TypeError:
            raise Unreachable("its answer is cut off", was_asked=True) from None
        if status == HTTPStatus.MISDIRECTED_REQUEST:
            raise Unreachable(message)
        raise OperationRefused(status, message)

    async def get(self, route: str) -> tuple[int, bytes]:
        """Return the status and the body of the response to a GET. Raises Unreachable."""
        return await self._request(f"GET {route} HTTP/1.0\r\n\r\n".encode())

    async def close(self) -> None:
        """Cancel the running probe, if any."""
        if self._probing is not None:
            self._probing.cancel()
            await asyncio.gather(self._probing, return_exceptions=True)

    async def _request(self, request: bytes) -> tuple[int, bytes]:
        if self._is_silent:
            self._probe()
            raise Unreachable(SILENT)
        exchange = asyncio.ensure_future(self._exchange_in_turn(request))
        try:
            async with asyncio.timeout(ANSWER_S):
                while not (await asyncio.wait({exchange}, timeout=LATE_S))[0]:
                    either = {exchange, self._probe()}
                    await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                    if self._is_silent and not exchange.done():
                        raise Unreachable(SILENT, was_asked=True)
        except TimeoutError:
            reason = f"it has not answered within {ANSWER_S:.0f} s"
            raise Unreachable(reason, was_asked=True) from None
        finally:
            exchange.cancel()
            await asyncio.gather(exchange, return_exceptions=True)
        return exchange.result()

    def _probe(self) -> asyncio.Task[None]:
        """Return the task that probes whether the shard is alive, starting the task if needed."""
        if self._probing is None or self._probing.done():
            self._probing = spawn(self._ask_if_alive())
        return self._probing

    async def _ask_if_alive(self) -> None:
        try:
            async with asyncio.timeout(SILENT_S):
                await self._exchange(_LIVE)
        except TimeoutError:
            self._is_silent = True
        except Unreachable:  # requests will fail quickly with the precise reason
            self._is_silent = False
        else:
            self._is_silent = False

    async def _exchange_in_turn(self, request: bytes) -> tuple[int, bytes]:
        async with self._request_slots:
            return await self._exchange(request)

    async def _exchange(self, request: bytes) -> tuple[int, bytes]:
        try:
            with address(self._path) as where:
                reader, writer = await asyncio.open_unix_connection(where)
        except FileNotFoundError, ConnectionRefusedError:
            raise Unreachable("its process is not running, or is starting") from None
        except OSError:  # the backlog of the socket is full
            raise Unreachable(SILENT) from None
        try:
            writer.write(request)
            head, _, content = (await reader.read()).partition(b"\r\n\r\n")
            return int(head.split(maxsplit=2)[1]), content
        except OSError, ValueError, IndexError:
            raise Unreachable(
                "it closed the connection without an answer", was_asked=True
            ) from None
        finally:
            writer.transport.abort()
