"""A handler for the tests of what operators see."""

import asyncio

from broker_ext.handlers.declaration import Handler
from tests.support.waiting import REPLY_TIMEOUT_S

APP = "$inline/app"


class Application:
    """Stores numbers. Until the program is corrected, it rejects "bad..." and fails on other text.

    may_return: a call waits while this event is clear.
    """

    def __init__(self, broker):
        self.broker = broker
        self.calls = 0
        self.stored = []
        self.is_corrected = False
        self.may_return = asyncio.Event()
        self.may_return.set()

    async def store(self, message):
        self.calls += 1
        await self.may_return.wait()
        if self.is_corrected or message.payload.isdigit():
            self.stored.append(message.payload.decode())
        elif message.payload.startswith(b"bad"):
            message.reject()
        else:
            raise ValueError

    async def start(self, name="app", **options):
        """Add the handler, with one retry after five seconds."""
        handlers = self.broker.core.handlers
        handlers.add(Handler(name, ["s/#"], self.store, retry=[5], **options))
        await handlers.subscribed()
        handlers.start()
        return self

    async def idle(self, after_ms=0):
        self.broker.clock.advance(ms=after_ms)
        await asyncio.wait_for(self.broker.core.handlers.idle(), REPLY_TIMEOUT_S)
