"""The tables. `python database.py` creates them, so that several workers need not race to do so."""

import asyncio
import os

from sqlalchemy import BigInteger, Index, String
from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

sessions = async_sessionmaker()  # backend.py binds it to an engine


class Base(DeclarativeBase):
    pass


class Reading(Base):
    __tablename__ = "readings"
    __table_args__ = (Index("readings_by_time", "device", "measured"),)

    id: Mapped[str] = mapped_column(primary_key=True)  # the id of the message
    device: Mapped[str] = mapped_column(String(64))
    moisture: Mapped[float]
    measured: Mapped[float]


class Sensor(Base):
    """Each device that has a reading, so that listing the devices need not scan all readings."""

    __tablename__ = "sensors"

    name: Mapped[str] = mapped_column(String(64), primary_key=True)


class Device(Base):
    """The last event of each device. A device may have had none since the database was created."""

    __tablename__ = "devices"

    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    is_silent: Mapped[bool]
    sequence: Mapped[int] = mapped_column(BigInteger)  # of the event that has set is_silent


def new_engine() -> AsyncEngine:
    url = os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///irrigation.db")
    return create_async_engine(url, pool_pre_ping=True)


async def create_tables() -> None:
    engine = new_engine()
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    await engine.dispose()


if __name__ == "__main__":
    asyncio.run(create_tables())
