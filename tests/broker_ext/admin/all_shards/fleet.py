"""Runs `AllShards`, the merged admin API, over three ordinary brokers that pose as shards.

Unlike real shards, these brokers share no messages.
"""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

from broker_ext.admin.all_shards.view import AllShards
from broker_ext.admin.control import Control
from broker_ext.admin.health import Health
from broker_ext.admin.operations import Operations
from broker_ext.config.settings import AdminSettings, Settings
from broker_ext.config.shards import ShardSettings
from broker_ext.metrics.shards import ShardState, SharedLogState
from broker_ext.shards.directory import shard_directory
from broker_ext.wire.home import home_of
from tests.broker_ext.admin.control_socket import ask
from tests.broker_ext.admin.http_api import user_files
from tests.support.clock import ManualClock
from tests.support.mqtt import Broker, running

COUNT: Final = 3


def ids_on(shard: int, number: int, prefix: bytes = b"dev") -> list[bytes]:
    """Return ``number`` client ids that hash to this shard."""
    names = (b"%s-%d" % (prefix, serial) for serial in count())
    return list(islice((name for name in names if home_of(name, COUNT) == shard), number))


def id_on(shard: int, prefix: bytes = b"dev") -> bytes:
    return ids_on(shard, 1, prefix)[0]


def states_of(*states: Any) -> list[ShardState]:
    return [
        ShardState(number, state, 10 + number, 0.25, 0, 0, pins_log=False)
        for number, state in enumerate(states)
    ]


class FakeShard:
    """A fake ShardView. ``heard`` is the list of shard states that all shards of a test share."""

    def __init__(self, index: int, heard: list[ShardState]) -> None:
        self.index, self.count, self.heard = index, len(heard), heard
        self.trouble = ""

    def states(self) -> list[ShardState]:
        return self.heard

    def log_state(self) -> SharedLogState:
        return SharedLogState(1000, 1_000_000, self.trouble)

    async def give_up(self, number: int) -> None:
        if self.heard[number].state != "down":
            raise ValueError("it is not down")
        self.heard[number] = self.heard[number]._replace(state="given-up", pins_log=False)

    async def flush(self) -> None:
        """There is nothing to flush."""

    async def close(self) -> None:
        """Nothing is open."""


@dataclass
class Fleet:
    """Three brokers with one clock, and their merged admin API (``view``)."""

    data: Path
    clock: ManualClock
    brokers: list[Broker]
    controls: list[Control]
    heard: list[ShardState]
    view: AllShards

    @property
    def token(self) -> str:
        return (self.data / "admin.token").read_text().strip()

    @property
    def headers(self) -> dict[str, str]:
        """The headers that send the admin token."""
        return {"Authorization": f"Bearer {self.token}"}

    def home(self, client_id: bytes) -> Broker:
        return self.brokers[home_of(client_id, COUNT)]

    async def ask(self, name: str, **arguments: Any) -> Any:
        return await ask(self.data, name, **arguments)

    async def all_pages(self, name: str, key: str, **arguments: Any) -> list[Any]:
        """Return the rows of all pages, and check that no page exceeds the limit."""
        rows: list[Any] = []
        while True:
            page = await self.ask(name, **arguments)
            assert len(page[key]) <= arguments["limit"]
            rows += page[key]
            if not page["next"]:
                return rows
            arguments["after"] = page["next"]

    async def take_down(self, shard: int) -> None:
        """Close a shard's control socket, and have the others report that it pins the log."""
        await self.controls[shard].stop()
        self.heard[shard] = ShardState(shard, "down", 0, 0, 1200, 30, pins_log=True)


def control_of(broker: Broker, directory: Path) -> Control:
    """Open the control socket of a broker."""
    directory.mkdir(parents=True, exist_ok=True)
    operations = Operations(broker.core, users=user_files(directory.parent))
    control = Control(operations, Health(broker.core, directory, lambda: True), directory)
    control.start()
    return control


@asynccontextmanager
async def fleet_in(data: Path, **options: Any) -> AsyncIterator[Fleet]:
    clock, heard = ManualClock(), states_of(*["up"] * COUNT)
    brokers, controls = [], []
    async with AsyncExitStack() as stack:
        for index in range(COUNT):
            started = running(
                prepare=lambda broker: setattr(broker, "clock", clock),
                shards=ShardSettings(COUNT, index=index),
                **options,
            )
            broker = await stack.enter_async_context(started)
            broker.core.shard = FakeShard(index, heard)
            stack.callback(setattr, broker.core, "shard", None)
            brokers.append(broker)
            controls.append(control_of(broker, shard_directory(data, index)))
            stack.push_async_callback(controls[-1].stop)
        view = AllShards(data, COUNT, Settings(admin=AdminSettings(bind="127.0.0.1:0")))
        view.start()
        stack.push_async_callback(view.stop)
        yield Fleet(data, clock, brokers, controls, heard, view)
