"""The clients of the shard campaign.

Each device publishes with QoS 1 and 2 to a neighbour. Each shard also has a watcher that receives
all messages, and a member of one shared subscription.
"""

import asyncio
from collections import Counter
from contextlib import contextmanager
from itertools import count

from broker_ext.wire.home import home_of
from tests.shards.clients import Client, id_on
from tests.simulation.facts import Ended, Restored, Up
from tests.simulation.recording import Recording

IN_FLIGHT_MAX = 4
"""A device stops publishing while it has this many messages in flight."""


class Traffic:
    """period_s: the mean time between two messages of a device."""

    def __init__(self, devices, shards, period_s, chance):
        facts = self.facts = Recording()
        facts.add(Up, {"shards": shards})
        self.devices = [Client(facts, f"d{number}", f"d/{number}") for number in range(devices)]
        self.watchers = [Client(facts, id_on(k, shards, "watcher"), "d/#") for k in range(shards)]
        self.members = [
            Client(facts, id_on(k, shards, "member"), "$share/g/d/#") for k in range(shards)
        ]
        self.clients = [*self.devices, *self.watchers, *self.members]
        self._period_s = period_s
        self.chance = chance
        self._serials = count(1)
        self._receivers = {}  # by serial
        self._forfeited = set()  # a restore may have lost them

    async def publish(self):
        """Send until it is cancelled."""
        await asyncio.gather(*map(self._publish, range(len(self.devices))))

    async def _publish(self, number):
        device, receiver = self.devices[number], self.devices[number - 1]
        while True:
            await asyncio.sleep(self.chance.uniform(0, 2 * self._period_s))
            if len(device.unfinished) < IN_FLIGHT_MAX:
                serial, qos = next(self._serials), self.chance.choice((1, 2))
                self._receivers[serial] = receiver
                device.publish(receiver.topic_filter, serial, qos)

    @contextmanager
    def restoring(self):
        """The block makes a backup, and restores it to a broker that is still down at its end.

        The backup must have all that is acknowledged before the block.
        """
        kept, made = self.acknowledged(), self.facts.tick()
        yield
        self._forfeited |= self._receivers.keys() - kept
        self.facts.add(Restored, made)

    def is_subscribed(self):
        return all(client.is_subscribed for client in self.clients)

    def is_online(self):
        """Return whether 90 % of the devices, and all other clients, are online."""
        online = sum(device.is_online for device in self.devices)
        others = (client.is_online for client in (*self.watchers, *self.members))
        return online >= 0.9 * len(self.devices) and all(others)

    def acknowledged(self):
        return {serial for device in self.devices for serial in device.acknowledged}

    def acknowledged_by_shard(self):
        """How many messages each shard that is the home of a device has acknowledged."""
        counts = Counter()
        for device in self.devices:
            counts[home_of(device.name.encode(), len(self.watchers))] += len(device.acknowledged)
        return counts

    def outstanding(self):
        """How many connections, answers and deliveries are still to come."""
        unfinished = sum(len(client.unfinished) + len(client.unreleased) for client in self.clients)
        awaited = self.acknowledged() - self._forfeited
        shared = set().union(*(member.received for member in self.members))
        return (
            unfinished
            + sum(not client.is_online for client in self.clients)
            + sum(len(awaited - watcher.received) for watcher in self.watchers)
            + len(awaited - shared)
            + sum(serial not in self._receivers[serial].received for serial in awaited)
        )

    def findings(self):
        """End the run, and judge it. No fault of this campaign may reset a session."""
        self.facts.add(Ended)
        for client in self.clients:
            if client.resets:
                self.facts.fail("needless-reset", f"{client.name} was reset {client.resets} times")
            if client.unfinished:
                unanswered = list(client.unfinished.values())
                self.facts.fail("no-progress", f"{client.name} has no answer to {unanswered}")
        for member in self.members:
            if not member.received:
                self.facts.fail("no-progress", f"{member.name} got nothing")
        return self.facts.findings()

    def summary(self):
        acknowledged = self.acknowledged()
        shares = [len(member.received) for member in self.members]
        forfeited = len(acknowledged & self._forfeited)
        return f"{len(acknowledged)} acknowledged, {forfeited} after a backup; members got {shares}"
