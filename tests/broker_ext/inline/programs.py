"""What the tests of handlers and inline subscriptions share."""

import asyncio
from pathlib import Path

from broker_ext.admin.problems import problems_of
from broker_ext.handlers.crashes import COUNTS_FILE
from broker_ext.handlers.declaration import Handler
from tests.broker_ext.attach.programs import Host
from tests.support.waiting import REPLY_TIMEOUT_S

CLIENT_ID = b"$inline/app"
HOUR_MS = 3_600_000


class Readings:
    """A function that stores numbers. It fails for other payloads, and during an outage."""

    def __init__(self):
        self.calls = []
        self.stored = []
        self.is_down = False

    async def store(self, message):
        self.calls.append(message)
        if self.is_down:
            raise ConnectionError
        self.stored.append(int(message.payload))

    async def store_all(self, messages):
        for message in messages:
            await self.store(message)


class Mode:
    """Where ``add`` runs a function. The fixture ``mode`` of the handlers' tests sets this."""

    is_attached = False


async def add(broker, function, name="app", filters=("s/#",), **options):
    if Mode.is_attached:
        await Host.of(broker).start(function, name, filters, **options)
        return
    handlers = broker.core.handlers
    is_first = not handlers.runners
    handlers.add(Handler(name, filters, function, **options), broker.core.publisher)
    await handlers.subscribed()
    if is_first:
        handlers.start()


async def idle(broker, after_ms=0):
    broker.clock.advance(ms=after_ms)
    await asyncio.wait_for(broker.core.handlers.idle(), REPLY_TIMEOUT_S)


async def between_calls(broker):
    """Return while no call runs. An attached call lasts until the broker has the reply."""
    policy = broker.core.handlers.runners[CLIENT_ID].policy
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        while policy._began_s:  # noqa: ASYNC110 - `until` could miss a short pause
            await asyncio.sleep(0)


async def look(broker, after_ms=0):
    """Return the handler's status after the broker's periodic check."""
    broker.clock.advance(ms=after_ms)
    await broker.core.handlers.look()
    return broker.core.handlers.runners[CLIENT_ID].monitor.status()


def subscribe(broker, filters="s/#", **options):
    return broker.core.inline.subscribe("app", filters, **options)


async def create(broker, filters="s/#"):
    async with subscribe(broker, filters) as messages:
        assert not messages.session_present


async def publish(broker, *payloads, topic=b"s/1", qos=1):
    sensor = await broker.connect(clean=True)
    await sensor.deliver(topic, *(str(one).encode() for one in payloads), qos=qos)
    await sensor.quiet()
    await broker.settled()


async def take(messages, count, *, ack=True):
    taken = []
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        for _ in range(count):
            taken.append(await anext(messages))
            if ack:
                taken[-1].ack()
    return taken


async def numbers(messages, count):
    return [int(message.payload) for message in await take(messages, count)]


async def crash_and_restart(broker):
    """Also end the tasks of the handlers, as the end of the process would."""
    inline, handlers = broker.core.inline, broker.core.handlers
    counts = Path(broker.settings.data, COUNTS_FILE)
    at_the_crash = counts.read_bytes() if counts.exists() else None  # noqa: ASYNC240 - a tiny file
    await broker.crash()
    await handlers.stop()
    if at_the_crash is not None:
        counts.write_bytes(at_the_crash)  # noqa: ASYNC240
    inline.close()
    await inline.tasks.cancel()
    await broker.start()


def problems(broker):
    """The text of each problem of the subscription, by its kind."""
    return {one["kind"]: one["text"] for one in problems_of(broker.core, CLIENT_ID)}


async def queue(broker):
    """The counts of the subscription's outbox queue."""
    await broker.settled()
    (counts,) = await broker.core.store.outbox.backlog()
    assert counts.queue == CLIENT_ID
    return counts


async def dead_letters(broker):
    await broker.settled()
    return await broker.core.store.outbox.dead_letters(CLIENT_ID)
