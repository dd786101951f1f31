"""Kills a broker at one commit of its start."""

import asyncio
from contextlib import suppress

from tests.support.waiting import until


async def crash_at_commit(broker, nth, **settings):
    """Start a stopped broker, and kill it before its nth commit. Returns False if it has fewer."""
    make_core, gates = broker.make_core, []

    def make_hanging_core():
        gates.append(broker.store.hang_submit(nth=nth))
        return make_core()

    broker.make_core = make_hanging_core
    starting = asyncio.create_task(broker.start(**settings))
    await until(lambda: starting.done() or (gates and len(broker.store.batches) >= nth))
    del broker.make_core
    is_interrupted = starting.cancel()
    with suppress(asyncio.CancelledError):
        await starting
    for bridge in broker.core.bridges.bridges:
        await bridge._tasks.cancel()
    await broker.crash()
    return is_interrupted
