"""A real HTTP server as a webhook endpoint. A test can make it fail, stall, stop and restart."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Self

from aiohttp import web

from tests.support.ports import free_port
from tests.support.waiting import REPLY_TIMEOUT_S


@dataclass
class Request:
    headers: dict[str, str]
    body: bytes
    target: str

    @property
    def event_id(self) -> str:
        return self.headers["webhook-id"]

    @property
    def attempt(self) -> int:
        return int(self.headers["amqtt-attempt"])

    @property
    def topic(self) -> str:
        return self.headers["amqtt-topic"]


@dataclass
class Answer:
    """A response. Status 0 aborts the connection. ``stall`` delays it until that event is set."""

    status: int = 204
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    stall: asyncio.Event | None = None


class Receiver:
    """Records requests. Responds with ``decide`` if set, else ``answers``, and then ``default``."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.answers: deque[Answer] = deque()
        self.default = Answer()
        self.decide: Callable[[Request], Answer] | None = None
        self.port = free_port()
        self.in_flight = 0
        self.most_in_flight = 0
        self._runner: web.AppRunner | None = None
        self._came = asyncio.Event()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/hook?token=in-the-query"

    async def start(self) -> Self:
        """Listen, on the same port as before."""
        application = web.Application(client_max_size=64 << 20)
        application.router.add_route("*", "/{path:.*}", self._handle)
        self._runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, "127.0.0.1", self.port)
        await site.start()
        return self

    async def stop(self) -> None:
        """Stop listening, so that connections are refused."""
        runner, self._runner = self._runner, None
        if runner is not None:
            await runner.cleanup()

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        headers = {k.lower(): v for k, v in request.headers.items()}
        seen = Request(headers, await request.read(), request.raw_path)
        self.requests.append(seen)
        self._came.set()
        self.in_flight += 1
        self.most_in_flight = max(self.most_in_flight, self.in_flight)
        try:
            if self.decide is not None:
                answer = self.decide(seen)
            else:
                answer = self.answers.popleft() if self.answers else self.default
            if answer.stall is not None:
                await answer.stall.wait()
            if not answer.status:
                assert request.transport is not None
                request.transport.abort()
            return web.Response(
                status=answer.status or 204, headers=answer.headers, body=answer.body
            )
        finally:
            self.in_flight -= 1

    async def until(self, condition: Callable[[Self], Any]) -> None:
        """Wait until the condition holds, checking after each request."""
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while not condition(self):
                self._came.clear()
                await self._came.wait()

    async def count(self, number: int) -> list[Request]:
        """Wait for at least ``number`` requests, and return all requests."""
        await self.until(lambda r: len(r.requests) >= number)
        return self.requests


@asynccontextmanager
async def answering(*answers: Answer) -> AsyncIterator[Receiver]:
    receiver = Receiver()
    receiver.answers.extend(answers)
    await receiver.start()
    try:
        yield receiver
    finally:
        await receiver.stop()
