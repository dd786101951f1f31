"""Messages cross the bridge both ways while the uplink is cut and both brokers are killed.

Some messages are retained. Others are "odd": one of the brokers refuses their topic or size.
"""

import asyncio
import itertools
import random
from collections import Counter
from contextlib import AsyncExitStack
from functools import partial
from typing import NamedTuple

from storage.system.tasks import Tasks
from tests.gateway import retained_values, unusual_messages
from tests.gateway.brokers import Aedes, Durable, Mosquitto, Nats, RabbitMq
from tests.gateway.devices import Logger, Meter, until_or_stalled
from tests.gateway.recorder import Recorder
from tests.gateway.uplink import HOST, Uplink
from tests.support.ports import free_port

DAY_S = 86_400
SKEWS_S = (-3 * DAY_S, 0, 9 * 365 * DAY_S)
"""Offsets of the gateway's clock: the first at the start, and a random offset after that."""
STATES_EACH = 6
"""Changes of each publisher of retained values, before a fault and during it."""
SETTLE_S = 90


class Scenario(NamedTuple):
    """One run.

    remote: "mosquitto", "durable", "nats", "aedes" or "rabbitmq".
    messages: each way, half with QoS 1 and half with QoS 2.
    values: retained messages of the remote broker that never change.
    bytes_per_s: of the uplink, 0 = no limit. A slow uplink gets no odd messages, which are large.
    """

    remote: str
    messages: int
    faults: int
    round_trip_s: float
    seed: int
    version: int = 5
    window: int = 200
    values: int = 0
    bytes_per_s: int = 0


class Stream(NamedTuple):
    """Messages of one direction and QoS. With a recorder, only recorded messages must arrive."""

    name: str
    qos: int
    meter: Meter
    logger: Logger
    recorder: Recorder | None = None
    is_ordered: bool = True

    def sent(self, count):
        """Return the numbers as they should arrive."""
        return range(count) if self.recorder is None else self.recorder.numbers(self.meter.topic)

    def is_complete(self, count):
        return self.meter.acknowledged == count and self.logger.distinct >= set(self.sent(count))

    def findings(self, count):
        """Return what is wrong with the numbers that arrived."""
        numbers, sent = self.logger.numbers, self.sent(count)
        ordered = list(dict.fromkeys(numbers)) if self.is_ordered else []
        found = {
            "lost": len(set(sent) - set(numbers)),
            "doubled": (Counter(numbers) - Counter(sent)).total() if self.qos == 2 else 0,
            "out of order": sum(a > b for a, b in itertools.pairwise(ordered)),
            "resets of a device": self.meter.resets + self.logger.resets,
        }
        return [f"{self.name}: {number} {what}" for what, number in found.items() if number]


def _brokers(scenario, folder):
    if scenario.remote == "mosquitto":
        remote = Mosquitto(folder / "remote", scenario.window)
    elif scenario.remote == "durable":
        remote = Durable(folder / "remote", max_inflight=scenario.window)
    else:
        kinds = {"nats": Nats, "aedes": Aedes, "rabbitmq": RabbitMq}
        remote = kinds[scenario.remote](folder / "remote")
    patterns = [
        *retained_values.patterns_for(remote),
        {"pattern": "catalogue/#", "direction": "in", "qos": 2},
        {"pattern": "up/#", "direction": "out", "qos": 2},
        {"pattern": "down/#", "direction": "in", "qos": 2},
        # overlapping patterns must not duplicate messages
        {"pattern": "down/+", "direction": "in", "qos": 2},
    ]
    uplink = Uplink(free_port(), remote.port, scenario.round_trip_s, scenario.bytes_per_s)
    uplink.recorder = Recorder() if remote.needs_recorder else None
    bridge = {
        "addresses": [f"mqtt://{HOST}:{uplink.port}"],
        "version": scenario.version,
        "inflight": scenario.window,
        "reconnect_delay": 0.05,
        "max_reconnect_delay": 0.2,
        "topics": [one | {"remote_prefix": "site/"} for one in patterns],
    }
    limits = {
        "max_packet_bytes": unusual_messages.PACKET_BYTES_MAX,
        "max_topic_bytes": unusual_messages.TOPIC_BYTES_MAX,
    }
    limits["max_dead_bytes"] = (
        4 * unusual_messages.PACKET_BYTES_MAX
    )  # a small disk would keep only one
    return Durable(folder / "gateway", bridges={"up": bridge}, **limits), uplink, remote


def _streams(gateway, uplink, remote):
    for qos in range(1, remote.qos_max + 1):
        up, down = b"up/%d" % qos, b"down/%d" % qos
        meter, logger = Meter(gateway.port, up, qos), Logger(remote.port, b"site/" + up)
        yield Stream(f"up, QoS {qos}", qos, meter, logger)
        meter, logger = Meter(remote.port, b"site/" + down, qos), Logger(gateway.port, down)
        yield Stream(f"down, QoS {qos}", qos, meter, logger, uplink.recorder, remote.keeps_order)


def _odd_streams(gateway, remote):
    inbound = [kind for kind in unusual_messages.INBOUND if kind[1] < remote.payload_bytes_max]
    for qos in range(1, remote.qos_max + 1):
        yield unusual_messages.OddStream(
            gateway, remote, (b"up/", b"site/up/", b"up/"), qos, unusual_messages.OUTBOUND
        )
        yield unusual_messages.OddStream(
            remote, gateway, (b"site/down/", b"down/", b"down/"), qos, inbound
        )


def _catalogue(gateway, remote):
    """Return the stream of the unchanging values. Each has to arrive once, with any QoS."""
    meter = retained_values.Catalogue(remote.port, b"site/catalogue", remote.qos_max)
    return Stream("catalogue", 2, meter, Logger(gateway.port, b"catalogue/#"), is_ordered=False)


async def _idle(uplink):
    await until_or_stalled(lambda: False, lambda: uplink.carried_bytes, timeout_s=5)


async def _fill(catalogue, count):
    """Set the unchanging values. Returns those that the gateway then retains."""
    if not count:
        return {}
    catalogue.meter.allow(count)
    await until_or_stalled(
        lambda: catalogue.is_complete(count), lambda: len(catalogue.logger.distinct)
    )
    return await retained_values.retained(catalogue.logger.port, b"catalogue/", [b"#"])


async def _catalogue_findings(catalogue, count, kept, uplink):
    """Wait for the end of the last download, which must neither repeat nor delete a value."""
    if not count:
        return []
    await _idle(uplink)
    left = await retained_values.retained(catalogue.logger.port, b"catalogue/", [b"#"])
    deleted = len(kept.keys() - left.keys())
    return catalogue.findings(count) + ([f"catalogue: {deleted} deleted"] if deleted else [])


async def _subscribed(streams, gateway, remote, tasks):
    """Wait until messages cross inbound: before its first SUBSCRIBE nobody queues for a bridge."""
    probe, echo = Meter(remote.port, b"site/down/probe", 1), Logger(gateway.port, b"down/probe")
    for device in (probe, echo):
        tasks.spawn(device.run())

    def has_crossed():
        probe.allow(probe.acknowledged + 1)
        return echo.numbers and all(stream.logger.is_subscribed for stream in streams)

    if not await until_or_stalled(has_crossed):
        raise RuntimeError("the bridge does not connect")
    probe.allow(0)


async def _cause(fault, chance, brokers, meanwhile):
    gateway, uplink, remote = brokers
    if fault == "cut" or (fault == "remote" and not remote.survives_stops):
        uplink.cut()
        meanwhile()
        await asyncio.sleep(chance.uniform(0, 0.5))
        await uplink.restore()
        return
    broker = gateway if fault == "gateway" else remote
    await broker.interrupt()
    meanwhile()
    gateway.skew_s = chance.choice(SKEWS_S)
    await broker.start()


async def _settled(findings):
    """Return the findings as soon as there are none, or after SETTLE_S."""
    end_s = asyncio.get_running_loop().time() + SETTLE_S
    while True:
        found = await findings()
        if not found or asyncio.get_running_loop().time() >= end_s:
            return found
        await asyncio.sleep(1)


async def _odd_findings(odd_streams, gateway, recorder):
    dead = await gateway.dead_topics()
    missing = [topic for stream in odd_streams for topic in stream.missing(dead, recorder)]
    return [f"{topic[:40]} has not arrived, and is no dead letter" for topic in missing] + [
        f"{topic!r} is a dead letter" for topic in dead if "/odd/" not in topic
    ]


async def _last_outage(values, uplink, change):
    """Change retained values during an outage, and check that the bridge synchronizes them."""
    uplink.cut()
    count = change()
    await until_or_stalled(lambda: all(meter.acknowledged == count for meter in values.meters))
    await uplink.restore()
    if uplink.bytes_per_s:  # a download may take minutes
        await _idle(uplink)
    return await _settled(values.findings)


async def run(scenario, folder, say=print):
    """Run a scenario. Returns what went wrong, [] = nothing."""
    chance = random.Random(scenario.seed)  # noqa: S311 - no secret
    gateway, uplink, remote = brokers = _brokers(scenario, folder)
    streams, count = list(_streams(*brokers)), scenario.messages // 2
    odd_streams = [] if scenario.bytes_per_s else list(_odd_streams(gateway, remote))
    values, catalogue = retained_values.States(gateway, remote), _catalogue(gateway, remote)
    faults = [("cut", "gateway", "remote")[number % 3] for number in range(scenario.faults)]
    chance.shuffle(faults)
    gateway.skew_s = SKEWS_S[0]
    changes = itertools.count(STATES_EACH, STATES_EACH)

    def arrived():
        return sum(len(stream.logger.distinct) for stream in streams)

    def progress():
        """Count messages and, on a slow link, any download that is larger than pings."""
        return arrived(), uplink.carried_bytes // 10_000 if scenario.bytes_per_s else 0

    def change_values():
        allowed = next(changes)
        for meter in values.meters:
            meter.allow(allowed)
        return allowed

    def allow(share):
        for stream in streams:
            stream.meter.allow(int(share * count))
        for stream in odd_streams:
            stream.meter.allow(int(share * len(stream.kinds)))
        change_values()

    async with AsyncExitStack() as stack:
        tasks = Tasks()
        stack.push_async_callback(remote.kill)
        stack.push_async_callback(gateway.kill)
        stack.callback(uplink.cut)
        stack.push_async_callback(tasks.cancel)
        await asyncio.gather(remote.start(), uplink.restore(), gateway.start())
        pairs = [(stream.meter, stream.logger) for stream in (*streams, *odd_streams, catalogue)]
        for device in itertools.chain(values.meters, *pairs):
            tasks.spawn(device.run())
        await _subscribed([*streams, *odd_streams, catalogue], gateway, remote, tasks)
        kept = await _fill(catalogue, scenario.values)
        # Each fault strikes while a part of the messages is crossing.
        part = 1 / (len(faults) + 1)
        for number, fault in enumerate(faults):
            allow((number + 1) * part)
            due = len(streams) * count * part * (number + chance.uniform(0.1, 0.7))
            if not await until_or_stalled(lambda due=due: arrived() >= due, progress):
                break
            say(f"{fault} after {arrived()} messages")
            await _cause(fault, chance, brokers, change_values)
        allow(1)
        await until_or_stalled(
            lambda: all(stream.is_complete(count) for stream in streams), progress
        )
        findings = await _settled(partial(_odd_findings, odd_streams, gateway, uplink.recorder))
        findings += await _last_outage(values, uplink, change_values)
        findings += await _catalogue_findings(catalogue, scenario.values, kept, uplink)
        say(f"{len(await gateway.dead_topics())} dead letters, {uplink.carried_bytes} bytes")
    for stream in streams:
        logger = stream.logger
        say(f"{stream.name}: {len(logger.distinct)} of {count} in {len(logger.numbers)} deliveries")
    findings += [finding for stream in streams for finding in stream.findings(count)]
    alarms = ("bridge_session_lost", "Traceback")
    return findings + [f"the gateway logged {alarm}" for alarm in alarms if alarm in gateway.log()]
