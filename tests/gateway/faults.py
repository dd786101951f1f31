"""Messages cross the bridge both ways while the uplink is cut and both brokers are killed."""

import asyncio
import random
from contextlib import AsyncExitStack
from itertools import pairwise
from typing import NamedTuple

from storage.system.tasks import Tasks
from tests.gateway.brokers import Durable, Mosquitto
from tests.gateway.devices import Logger, Meter, until
from tests.gateway.uplink import HOST, Uplink
from tests.programs import free_port

DAY_S = 86_400
SKEWS_S = (-3 * DAY_S, 0, 9 * 365 * DAY_S)
"""The gateway's clock is wrong by one of these at each start, by the first one at first."""


class Scenario(NamedTuple):
    """remote: "mosquitto" or "durable". messages: each way, half with QoS 1 and half with QoS 2."""

    remote: str
    messages: int
    faults: int
    round_trip_s: float
    seed: int
    version: int = 5
    window: int = 200


class Stream(NamedTuple):
    """One direction and QoS."""

    name: str
    qos: int
    meter: Meter
    logger: Logger

    def findings(self, count):
        """Return what is wrong with the numbers that arrived."""
        numbers = self.logger.numbers
        firsts = list(dict.fromkeys(numbers))
        found = {
            "lost": count - len(firsts),
            "doubled": len(numbers) - len(firsts) if self.qos == 2 else 0,
            "out of order": sum(a > b for a, b in pairwise(firsts)),
            "resets of a device": self.meter.resets + self.logger.resets,
        }
        return [f"{self.name}: {number} {what}" for what, number in found.items() if number]


def _brokers(scenario, folder):
    if scenario.remote == "mosquitto":
        remote = Mosquitto(folder / "remote", scenario.window)
    else:
        remote = Durable(folder / "remote", max_inflight=scenario.window)
    uplink = Uplink(free_port(), remote.port, scenario.round_trip_s)
    bridge = {
        "addresses": [f"mqtt://{HOST}:{uplink.port}"],
        "version": scenario.version,
        "inflight": scenario.window,
        "reconnect_delay": 0.05,
        "max_reconnect_delay": 0.2,
        # both directions share their topics, so an echo would show as a duplicate
        "topics": [{"pattern": "#", "direction": "both", "qos": 2, "remote_prefix": "site/"}],
    }
    return Durable(folder / "gateway", bridges={"up": bridge}), uplink, remote


def _streams(gateway, remote):
    for qos in (1, 2):
        up, down = b"up/%d" % qos, b"down/%d" % qos
        meter, logger = Meter(gateway.port, up, qos), Logger(remote.port, b"site/" + up)
        yield Stream(f"up, QoS {qos}", qos, meter, logger)
        meter, logger = Meter(remote.port, b"site/" + down, qos), Logger(gateway.port, down)
        yield Stream(f"down, QoS {qos}", qos, meter, logger)


async def _subscribed(streams, remote, tasks):
    """Wait until messages cross inbound: before its first SUBSCRIBE nobody queues for a bridge."""
    probe, echo = Meter(remote.port, b"site/probe", 1), Logger(streams[0].meter.port, b"probe")
    for device in (probe, echo):
        tasks.spawn(device.run())

    def has_crossed():
        probe.allow(probe.acknowledged + 1)
        return echo.numbers and all(stream.logger.is_subscribed for stream in streams)

    if not await until(has_crossed):
        raise RuntimeError("the bridge does not connect")
    probe.allow(0)


async def _cause(fault, chance, gateway, uplink, remote):
    if fault == "cut":
        uplink.cut()
        await asyncio.sleep(chance.uniform(0, 0.5))
        await uplink.restore()
        return
    broker = gateway if fault == "gateway" else remote
    await broker.interrupt()
    gateway.skew_s = chance.choice(SKEWS_S)
    await broker.start()


async def run(scenario, folder, say=print):
    """Run a scenario. Returns what went wrong, [] = nothing."""
    chance = random.Random(scenario.seed)  # noqa: S311 - no secret
    gateway, uplink, remote = _brokers(scenario, folder)
    streams, count = list(_streams(gateway, remote)), scenario.messages // 2
    faults = [("cut", "gateway", "remote")[number % 3] for number in range(scenario.faults)]
    chance.shuffle(faults)
    gateway.skew_s = SKEWS_S[0]

    def arrived():
        return sum(len(stream.logger.distinct) for stream in streams)

    async with AsyncExitStack() as stack:
        tasks = Tasks()
        for broker in (remote, gateway):
            stack.push_async_callback(broker.kill)
        stack.callback(uplink.cut)
        stack.push_async_callback(tasks.cancel)
        await asyncio.gather(remote.start(), uplink.restore(), gateway.start())
        for stream in streams:
            tasks.spawn(stream.meter.run())
            tasks.spawn(stream.logger.run())
        await _subscribed(streams, remote, tasks)
        # Each fault strikes while a part of the messages is crossing.
        part = count // (len(faults) + 1)
        for number, fault in enumerate(faults):
            for stream in streams:
                stream.meter.allow((number + 1) * part)
            due = len(streams) * part * (number + chance.uniform(0.1, 0.7))
            if not await until(lambda due=due: arrived() >= due, arrived):
                break
            say(f"{fault} after {arrived()} messages")
            await _cause(fault, chance, gateway, uplink, remote)
        for stream in streams:
            stream.meter.allow(count)
        await until(lambda: arrived() == len(streams) * count, arrived)
        await asyncio.sleep(0.2 + 4 * scenario.round_trip_s)  # a duplicate would come now
    for stream in streams:
        logger = stream.logger
        say(f"{stream.name}: {len(logger.distinct)} of {count} in {len(logger.numbers)} deliveries")
    findings = [finding for stream in streams for finding in stream.findings(count)]
    alarms = ("bridge_session_lost", "Traceback")
    return findings + [f"the gateway logged {alarm}" for alarm in alarms if alarm in gateway.log()]
