"""Streams live readings to browsers with Server-Sent Events."""

import asyncio
import signal
import threading
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from types import FrameType

from backend import Measurement, broker
from fastapi import APIRouter
from fastapi.sse import EventSourceResponse
from pydantic import BaseModel

from broker_ext import BrokerUnavailable, StoreUnavailable

LIVE_S = 30  # an older reading is not live, and neither is one from a clock that is this far ahead
HEARTBEAT_S = 1

router = APIRouter()
stopping = threading.Event()


class Update(BaseModel):
    """One event. An event without readings tells the page that its stream still works."""

    now: float
    readings: dict[str, Measurement]


@router.get("/live", response_class=EventSourceResponse)
async def live() -> AsyncIterator[Update]:
    """Stream until the broker or this worker stops. The page then connects again."""
    with suppress(BrokerUnavailable, StoreUnavailable):
        # A temporary subscription has no backlog, gets no replay, and works in every worker.
        async with broker.subscribe(None, "sensors/{device}", payload=Measurement) as messages:
            yield Update(now=time.time(), readings={})
            while not stopping.is_set():
                batch = []
                with suppress(TimeoutError):
                    async with asyncio.timeout(HEARTBEAT_S):
                        if not (batch := await messages.batch(500, timeout=0.1)):
                            return
                now = time.time()
                readings = {
                    message.params["device"]: message.data
                    for message in sorted(batch, key=lambda one: one.data.measured)
                    if not message.retain and abs(now - message.data.measured) < LIVE_S
                }
                yield Update(now=now, readings=readings)


def end_streams_at_shutdown() -> None:
    """Share uvicorn's signals, because uvicorn ends the lifespan only after the last response."""
    if threading.current_thread() is not threading.main_thread():
        return  # as in a test
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}

    def stop(number: int, frame: FrameType | None) -> None:
        stopping.set()
        if callable(handler := handlers[signal.Signals(number)]):
            handler(number, frame)

    for number in handlers:
        signal.signal(number, stop)
