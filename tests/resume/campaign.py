"""A random campaign of publishes, tight limits, crashes, restores and reconnects.

The campaign starts and stops real broker processes, while several devices and a publisher keep
reconnecting. Their packets are recorded, and the simulation's oracle checks the recording.
"""

import asyncio
import contextlib
import itertools
import random
import shutil
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

from broker_ext.wire import (
    Connect,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from tests.resume.deployment import Deployment
from tests.simulation.facts import Down, Restored, Up
from tests.simulation.recording import RecordedLink, Recording
from tests.storage.engine.raw import Kind
from tests.support.ports import HOST
from tests.support.waiting import REPLY_TIMEOUT_S

TOPICS: Final = tuple(b"t/%d" % n for n in range(5))
MARKER: Final = b"end"
ROUND_S: Final = 0.5
FILTERS: Final[dict[str, tuple[bytes, ...]]] = {
    "one": (b"t/1",),
    "two": (b"t/2", b"t/3"),
    "plus": (b"t/+",),
    "hash": (b"#",),
    "late": (b"t/4", b"t/#"),
}
Mode = Literal["reset", "resume"]
_NUMBERS = itertools.count(1)


# -------------------------------------------------------------------------------------- clients


@dataclass
class RecordingClient:
    """A persistent client that drops connections and omits acknowledgements at random.

    is_subscribed: whether the client believes that its session has the subscriptions.
    """

    campaign: Campaign
    name: str
    rng: random.Random
    is_subscribed: bool = False
    finished: asyncio.Event = field(default_factory=asyncio.Event)

    async def run(self) -> None:
        while not self.finished.is_set():
            with contextlib.suppress(OSError):
                await self.live()
            await asyncio.sleep(ROUND_S * self.rng.random() / 4)

    async def live(self) -> None:
        """Connect, subscribe if necessary, receive for a while, and disconnect."""
        wild = self.campaign.wild
        link = await self.campaign.dial()
        try:
            if wild and self.rng.random() < 0.1:  # lose the CONNACK
                link.send(Connect(4, self.name.encode(), False, 0, None, None, None))
                await asyncio.sleep(self.rng.random() * 0.01)
                link.close()
                return
            present = await link.connect(Connect(4, self.name.encode(), False), REPLY_TIMEOUT_S)
            self.is_subscribed &= present
            if not self.is_subscribed or self.campaign.mode == "resume":
                filters = (*FILTERS[self.name], MARKER)
                qos = self.rng.choice((1, 2))
                link.send(Subscribe(1, tuple(SubscribeFilter(name, qos) for name in filters)))
            await self.receive(link)
        finally:
            if self.rng.random() < 0.5:
                link.leave()
            else:
                link.close()

    async def receive(self, link: RecordedLink) -> None:
        loop = asyncio.get_running_loop()
        lasts_s = self.rng.choice((0.05, 0.3, 1.0, 3.0)) * ROUND_S
        end = loop.time() + lasts_s
        lazy = self.rng.choice((0.0, 0.0, 0.3)) if self.campaign.wild else 0.0
        while True:
            if self.campaign.wild and loop.time() >= end:
                return
            packet = await link.next(max(end - loop.time(), 0.01))
            if type(packet) is Suback:
                if any(code == 0x80 for code in packet.reasons):
                    return
                self.is_subscribed = True
            elif type(packet) is Publish:
                if packet.topic == MARKER:
                    self.finished.set()
                    return
                if self.rng.random() >= lazy:
                    answer = Puback if packet.qos == 1 else Pubrec
                    link.send(answer(packet.packet_id))
            elif type(packet) is Pubrel:
                link.send(Pubcomp(packet.packet_id))


@dataclass
class Publisher:
    """Publishes in bursts, and does not resend unacknowledged messages after a reconnect."""

    campaign: Campaign
    rng: random.Random
    published: int = 0

    async def run(self) -> None:
        while self.campaign.wild:
            with contextlib.suppress(OSError):
                await self.live()
            await asyncio.sleep(ROUND_S / 20)

    async def live(self) -> None:
        link = await self.campaign.dial()
        try:
            await link.connect(Connect(4, b"publisher", True), REPLY_TIMEOUT_S)
            while self.campaign.wild:
                await self.burst(link)
                await asyncio.sleep(ROUND_S * self.rng.random() / 10)
        finally:
            link.close()

    async def burst(self, link: RecordedLink) -> None:
        in_flight: set[int] = set()
        for packet_id in range(1, self.rng.choice((1, 3, 10, 40)) + 1):
            self.published += 1
            topic = self.rng.choice(TOPICS)
            in_flight.add(packet_id)
            qos = self.rng.choice((1, 2))
            link.send(Publish(qos << 1, topic, packet_id, b"%d" % self.published))
        while in_flight:
            packet = await link.next(REPLY_TIMEOUT_S)
            if type(packet) is Pubrec:
                link.send(Pubrel(packet.packet_id))
            elif type(packet) in (Puback, Pubcomp):
                in_flight.remove(packet.packet_id)
            elif packet is None:
                raise TimeoutError


# ------------------------------------------------------------------------------------- campaign


class Campaign:
    """Runs a series of broker processes that prune every few milliseconds.

    The seed determines the random decisions. Clients misbehave while ``wild`` is true.
    """

    def __init__(self, folder: Path, kind: Kind, mode: Mode, seed: int) -> None:
        self.deployment = Deployment(
            folder, kind, durability="os", on_generation_change=mode, prune_often=True
        )
        self.mode: Mode = mode
        self.wild = True
        self.facts = Recording()
        self._rng = random.Random(seed)  # noqa: S311 - it has to be repeatable
        self._up = False
        self._copies: list[tuple[Path, float]] = []
        self.missing: list[str] = []

    async def dial(self) -> RecordedLink:
        """Open a connection to the broker. Raises OSError while the broker is down."""
        if not self._up:
            raise ConnectionRefusedError
        return RecordedLink(self.facts, *await asyncio.open_connection(HOST, self.deployment.port))

    async def run(self, rounds: int) -> list[str]:
        """Run ``rounds`` broker processes, let the devices catch up, and return the violations."""
        rng = self._rng
        devices = [RecordingClient(self, name, random.Random(rng.random())) for name in FILTERS]  # noqa: S311
        publisher = Publisher(self, random.Random(rng.random()))  # noqa: S311
        tasks = [asyncio.ensure_future(device.run()) for device in devices]
        tasks.append(asyncio.ensure_future(publisher.run()))
        try:
            for _ in range(rounds):
                await self._round()
            self.wild = False
            await asyncio.wait_for(tasks[-1], REPLY_TIMEOUT_S)
            await self._last(devices)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            if self._up:
                await self._end("killed")
        wrong = [finding.text for finding in self.facts.findings()]
        return wrong + [f"{name} never had the marker" for name in self.missing]

    async def _round(self) -> None:
        rng, deployment = self._rng, self.deployment
        await self._start(**self._caps())
        await asyncio.sleep(ROUND_S * (0.3 + rng.random()))
        await self._end(rng.choice(("stopped", "killed")))
        if self._copies and rng.random() < 0.15:
            copy, made = rng.choice(self._copies[-4:])
            deployment.restore(copy)
            self.facts.add(Restored, made)
        elif rng.random() < 0.3:
            copy = deployment.folder / f"copy-{len(self._copies)}"
            shutil.copytree(deployment.data, copy, ignore=shutil.ignore_patterns("*.sock"))
            self._copies.append((copy, self.facts.tick()))

    async def _end(self, how: str) -> None:
        self._up = False
        self.facts.add(Down, how)
        await asyncio.to_thread(self.deployment.kill if how == "killed" else self.deployment.stop)

    def _caps(self) -> dict[str, Any]:
        rng = self._rng
        return {
            "max_messages": rng.choice((None, None, None, 5, 100)),
            "max_bytes": rng.choice((0, 0, 3000, 30_000)),
            "max_held_messages": rng.choice((10_000, 20)),
            "max_age": rng.choice((None, None, None, 1.0)),
            "retain_for": rng.choice((0.0, 0.2)),
            "max_inflight": rng.choice((1, 5, 100)),
        }

    async def _start(self, **options: Any) -> None:
        await asyncio.to_thread(self.deployment.start, checkpoint_interval=0.1, **options)
        self.facts.add(Up, {name: value for name, value in options.items() if value})
        self._up = True

    async def _last(self, devices: list[RecordingClient]) -> None:
        """Start a broker without limits, and publish a marker until every device receives it."""
        await self._start(
            max_messages=None,
            max_bytes=0,
            max_held_messages=10_000,
            max_age=None,
            retain_for=0.0,
            max_inflight=100,
        )
        end = asyncio.get_running_loop().time() + REPLY_TIMEOUT_S
        while not all(device.finished.is_set() for device in devices):
            if asyncio.get_running_loop().time() >= end:
                self.missing = [d.name for d in devices if not d.finished.is_set()]
                return
            link = await self.dial()
            await link.connect(Connect(4, b"marker", True), REPLY_TIMEOUT_S)
            link.send(Publish(2, MARKER, 1, b"marker%d" % next(_NUMBERS)))
            await link.next(REPLY_TIMEOUT_S)
            link.leave()
            await asyncio.sleep(ROUND_S / 4)
        await self._end("stopped")
