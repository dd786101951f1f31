"""Bulk traffic patterns ("shapes"). Each ends when all messages have arrived intact."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from interop.bench.bulk.device import BulkClient

FIRMWARE_BYTES: Final = 8 << 20
PICTURE_BYTES: Final = 4 << 20
READING_BYTES: Final = 2000
READINGS: Final = 100
TELEMETRY_BYTES: Final = 64
CONNECTING_MAX: Final = 16
"""For each shape. All shapes together stay below the listen backlog of the brokers."""


@dataclass
class Scene:
    """The clients of one shape. A shape can run again on the same scene.

    topic: the topic of all messages, and the prefix of the client ids.
    scale: multiplies the numbers of devices and pictures.
    slow_s: how long a device takes to read a firmware, and how long telemetry lasts.
    """

    port: int
    topic: str
    scale: float
    slow_s: float
    _sessions: set[str] = field(default_factory=set)
    _connected: list[BulkClient] = field(default_factory=list)

    def scaled(self, count: int) -> int:
        """Apply the scale to a number."""
        return max(round(count * self.scale), 1)

    async def connect(
        self, role: str, count: int = 1, *, subscribes: bool = False
    ) -> list[BulkClient]:
        """Connect clients. Raises Lost if the session of a client that returns was reset."""
        connecting = asyncio.Semaphore(CONNECTING_MAX)

        async def connect_one(client_id: str) -> BulkClient:
            async with connecting:
                device = await BulkClient.dial(self.port)
                await device.connect(client_id, resumes=client_id in self._sessions)
                if subscribes and client_id not in self._sessions:
                    await device.subscribe(self.topic)
            self._sessions.add(client_id)
            self._connected.append(device)
            return device

        return await asyncio.gather(*(connect_one(f"{self.topic}-{role}{n}") for n in range(count)))

    async def leave(self) -> None:
        """Disconnect all clients."""
        connected, self._connected = self._connected, []
        await asyncio.gather(*(device.leave() for device in connected))


async def firmware(scene: Scene, count: int) -> None:
    """One large message goes to devices that read slowly."""
    devices = await scene.connect("device", scene.scaled(count), subscribes=True)
    (backend,) = await scene.connect("backend")
    await backend.publish(scene.topic, range(1), FIRMWARE_BYTES)
    await asyncio.gather(
        *(one.receive([0], FIRMWARE_BYTES, read_s=scene.slow_s) for one in devices)
    )


async def burst(scene: Scene, count: int, each: int, size: int) -> None:
    """All devices send ``each`` messages at once to a backend that is online."""
    (backend,) = await scene.connect("backend", subscribes=True)
    devices = await scene.connect("device", scene.scaled(count))
    uploads = [
        device.publish(scene.topic, range(n * each, (n + 1) * each), size)
        for n, device in enumerate(devices)
    ]
    await asyncio.gather(backend.receive(range(len(devices) * each), size), *uploads)


async def redelivery(scene: Scene) -> None:
    """A backend returns to 100 pictures that it has read and not acknowledged."""
    (backend,) = await scene.connect("backend", subscribes=True)
    (camera,) = await scene.connect("camera")
    numbers = range(scene.scaled(100))
    for number in numbers:
        await camera.publish(scene.topic, range(number, number + 1), PICTURE_BYTES)
        await backend.receive([number], PICTURE_BYTES, acknowledges=False)
    await scene.leave()
    (backend,) = await scene.connect("backend")
    await backend.receive(numbers, PICTURE_BYTES)


async def telemetry(scene: Scene) -> None:
    """Each of 1,000 devices sends a small message with QoS 0 once a second."""
    (backend,) = await scene.connect("backend", subscribes=True)
    devices = await scene.connect("device", scene.scaled(1000))
    numbers = range(len(devices) * max(int(scene.slow_s), 1))

    async def report(n: int) -> None:
        await asyncio.sleep(n / len(devices))
        for number in numbers[n :: len(devices)]:
            await devices[n].publish(scene.topic, range(number, number + 1), TELEMETRY_BYTES, qos=0)
            await asyncio.sleep(min(scene.slow_s, 1))

    await asyncio.gather(
        backend.receive(numbers, TELEMETRY_BYTES), *map(report, range(len(devices)))
    )


SHAPES: Final[dict[str, Callable[[Scene], Awaitable[None]]]] = {
    "firmware": partial(firmware, count=100),
    "rollout": partial(firmware, count=1000),
    "pictures": partial(burst, count=100, each=1, size=PICTURE_BYTES),
    "readings": partial(burst, count=2000, each=READINGS, size=READING_BYTES),
    "redelivery": redelivery,
    "telemetry": telemetry,
}
