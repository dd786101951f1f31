"""The broker, and the handlers that store readings and note silent devices."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

from database import Device, Reading, Sensor, new_engine, sessions
from pydantic import BaseModel, Field, FiniteFloat
from sqlalchemy import exc, select

from broker_ext import DurableBroker, InlineMessage

HERE = Path(__file__).parent
OUTAGE = (exc.OperationalError, exc.TimeoutError)  # a handler waits, and its messages stay queued

broker = DurableBroker(config=HERE / "broker.yaml", attach=os.environ.get("BROKER_ATTACH") == "1")


class Measurement(BaseModel):
    """What a device publishes on sensors/NAME."""

    moisture: float = Field(ge=0, le=100)
    measured: FiniteFloat  # Unix time, because only the device knows how long it has queued this


@broker.resource
async def database() -> AsyncIterator[None]:
    engine = new_engine()
    sessions.configure(bind=engine)
    try:
        yield
    finally:
        await engine.dispose()


@broker.handler(
    "readings",
    "sensors/{device}",
    payload=Measurement,
    batch=500,
    wait_on=OUTAGE,
    reject_on=exc.DataError,
)
async def store_readings(messages: list[InlineMessage[Measurement]]) -> None:
    async with sessions.begin() as session:
        # After a crash or in a replay, a message comes again with the same id.
        ids = [message.id for message in messages]
        stored = set(await session.scalars(select(Reading.id).where(Reading.id.in_(ids))))
        session.add_all(
            Reading(
                id=message.id,
                device=message.params["device"],
                moisture=message.data.moisture,
                measured=min(message.data.measured, message.time.timestamp()),  # not in the future
            )
            for message in messages
            if message.id not in stored
        )
        names = {message.params["device"] for message in messages}
        known = await session.scalars(select(Sensor.name).where(Sensor.name.in_(names)))
        session.add_all(Sensor(name=name) for name in names.difference(known))


@broker.handler(
    "silence",
    "$events/silent/sensors/{device}",
    "$events/active/sensors/{device}",
    wait_on=OUTAGE,
    reject_on=exc.DataError,
)
async def note_silence(message: InlineMessage[bytes]) -> None:
    name, is_silent = message.params["device"], message.topic.startswith("$events/silent/")
    async with sessions.begin() as session:
        known = await session.get(Device, name)
        if known is None or known.sequence < message.sequence:  # a retry comes after newer events
            await session.merge(Device(name=name, is_silent=is_silent, sequence=message.sequence))
