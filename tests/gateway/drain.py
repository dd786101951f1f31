"""How fast a gateway's backlog drains to a Mosquitto, when the uplink returns."""

import asyncio
from contextlib import AsyncExitStack
from typing import NamedTuple

from storage.system.tasks import Tasks
from tests.gateway.brokers import Durable, Mosquitto
from tests.gateway.devices import Logger, Meter, until_or_stalled
from tests.gateway.uplink import HOST, Uplink
from tests.support.ports import free_port

REMOTE_WINDOW = 1000


class Load(NamedTuple):
    """A backlog, and the link and window that it drains through."""

    messages: int
    qos: int
    window: int
    round_trip_s: float


def _gateway(kind, folder, load, port):
    """Both gateways speak MQTT 3.1.1, which is the default of Mosquitto's bridge."""
    if kind == "mosquitto":
        bridge = (
            f"connection up\naddress {HOST}:{port}\nnotifications false\nrestart_timeout 1\n"
            f"topic meters out {load.qos}\n"
        )
        return Mosquitto(folder, load.window, bridge)
    bridge = {
        "addresses": [f"mqtt://{HOST}:{port}"],
        "version": 4,
        "inflight": load.window,
        "max_reconnect_delay": 1,
        "topics": [{"pattern": "meters", "qos": load.qos}],
    }
    return Durable(folder, bridges={"up": bridge})


async def rate(kind, load, folder):
    """Return messages a second, from the first to the last one at the remote subscriber.

    kind: the gateway, "mosquitto" or "durable".
    """
    remote = Mosquitto(folder / "remote", REMOTE_WINDOW)
    uplink = Uplink(free_port(), remote.port, load.round_trip_s)
    gateway = _gateway(kind, folder / "gateway", load, uplink.port)
    meter, logger = Meter(gateway.port, b"meters", load.qos), Logger(remote.port, b"meters")
    async with AsyncExitStack() as stack:
        tasks = Tasks()
        for broker in (remote, gateway):
            stack.push_async_callback(broker.kill)
        stack.callback(uplink.cut)
        stack.push_async_callback(tasks.cancel)
        await asyncio.gather(remote.start(), gateway.start())
        tasks.spawn(meter.run())
        tasks.spawn(logger.run())
        meter.allow(load.messages)
        await until_or_stalled(
            lambda: meter.acknowledged == load.messages, lambda: meter.acknowledged
        )
        await until_or_stalled(lambda: logger.is_subscribed)
        await uplink.restore()
        if not await until_or_stalled(
            lambda: len(logger.distinct) == load.messages, logger.numbers.__len__
        ):
            raise RuntimeError(f"{kind}: {len(logger.distinct)} of {load.messages} arrived")
    first_s, last_s = logger.times_s
    return load.messages / (last_s - first_s)
