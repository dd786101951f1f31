"""Devices that end each wake with a TCP reset, and clients that ping in a loop, on three hosts.

Run as root: python -m tests.broker_ext.cluster.wakes. The hosts run the files of `cluster-init`,
and the last host has no IPv6. Fails at a failover, a disconnected neighbour, a reset session, a
lost message, or sockets that stay open.
"""

import argparse
import asyncio
import shutil
import socket
import struct
import tempfile
import time
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from statistics import median

import uvloop

from broker_ext.wire import PINGREQ, PINGRESP
from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.faults import say
from tests.broker_ext.cluster.fleet import Wire
from tests.broker_ext.cluster.hosts import SERVE, generated
from tests.support.waiting import until

DEVICES = 20
ANSWER_S = 60
SPARE_DESCRIPTORS = 8
"""How many more files the nodes may have open after the wakes, such as those of their stores."""


class RudeWire(Wire):
    """A connection that can misbehave. ``answered_pings`` counts the answers to its loop."""

    answered_pings = 0

    def reset(self):
        sock = self._writer.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.close()

    async def send_pings(self):
        while True:
            self._writer.write(PINGREQ * 32_000)
            await self._writer.drain()
            await asyncio.sleep(0)

    async def count_answers(self):
        while data := await self._reader.read(1 << 20):
            self.answered_pings += len(data) // len(PINGRESP)
        raise ConnectionError("a looping client was disconnected")


class Campaign:
    def __init__(self, hosts, options):
        self.hosts, self.options = hosts, options
        self.acknowledged = set()
        self.waits_s = {host: [] for host in hosts}

    async def run(self):
        """Raises an exception if the campaign fails."""
        await self.start()
        _, *standbys = self.hosts
        roles = self.role_changes()
        async with asyncio.TaskGroup() as group:
            neighbours = {host: await Wire.open(host, host.name) for host in self.hosts}
            backend = neighbours[standbys[0]]
            await backend.subscribe("readings")
            places = islice(cycle(reversed(self.hosts)), self.options.looping)
            looping = [await RudeWire.open(host, "") for host in places]
            descriptors = self.descriptors()
            work = [self.neighbour(host, wire) for host, wire in neighbours.items()]
            for wire in looping:
                work += [wire.send_pings(), wire.count_answers()]
            tasks = [group.create_task(one) for one in work]

            await asyncio.gather(*map(self.device, range(DEVICES)))
            await until(lambda: self.acknowledged <= set(backend.received), timeout_s=ANSWER_S)
            await until(lambda: self.descriptors() <= descriptors + SPARE_DESCRIPTORS)
            for task in tasks:
                task.cancel()
        assert self.role_changes() == roles, "a failover, or a new tunnel"
        assert all(wire.answered_pings for wire in looping)
        assert not any("Traceback" in host.log() for host in self.hosts)
        self.report(sum(wire.answered_pings for wire in looping))

    async def start(self):
        for host in self.hosts:
            host.start("nats")
            host.start(command=(self.options.program, *SERVE[1:]))
        for host in self.hosts:
            await host.ready()

    def role_changes(self):
        lines = "owns the sessions", "clients are forwarded"
        counts = [[host.log().count(line) for line in lines] for host in self.hosts]
        assert all(map(any, counts)), "each node logs its role"
        return counts

    def descriptors(self):
        pids = [host.processes["node"].pid for host in self.hosts]
        return sum(len(list(Path(f"/proc/{pid}/fd").iterdir())) for pid in pids)

    async def device(self, number):
        """Wake at each host in turn. The last packet and the reset arrive together."""
        for wake in range(number, self.options.wakes, DEVICES):
            host, reading = self.hosts[wake % len(self.hosts)], ("readings", b"%d" % wake)
            async with asyncio.timeout(ANSWER_S):
                with closing(await RudeWire.open(host, f"device-{number}")) as wire:
                    assert wire.session_present == (wake >= DEVICES)
                    await wire.publish(*reading)
                    self.acknowledged.add(reading)
                    wire.send_message("status", b"asleep")
                    wire.reset()

    async def neighbour(self, host, wire):
        while True:
            begun_s = time.monotonic()
            async with asyncio.timeout(ANSWER_S):
                await wire.publish("readings", b"neighbour")
            self.waits_s[host].append(time.monotonic() - begun_s)
            await asyncio.sleep(0.1)

    def report(self, pings):
        say(f"{len(self.acknowledged)} wakes and {pings} pings were served")
        for host, waits_s in self.waits_s.items():
            say(
                f"PUBACK at {host.name}: median {median(waits_s):.2f} s, worst {max(waits_s):.2f} s"
            )


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--wakes", type=int, default=1000)
    parser.add_argument(
        "--looping", type=int, default=1, help="looping clients; every third is at the owner"
    )
    parser.add_argument(
        "--program",
        type=lambda path: Path(path).absolute(),
        default=SERVE[0],
        help="the path of the nodes' `amqtt-durable`, for example from an installed wheel",
    )
    options = parser.parse_args()
    if not network.is_possible():
        parser.error(f"it needs root, and {', '.join(network.PROGRAMS)}")
    network.isolate()
    folder = Path(tempfile.mkdtemp(prefix="wakes-"))
    say(f"logs are in {folder}, and stay there if it fails")
    with generated(folder, network.NAMES) as hosts:
        network.build(folder, hosts, delay_ms=0, mbit=0)
        network.disable_ipv6(hosts[-1])
        uvloop.run(Campaign(hosts, options).run())
    shutil.rmtree(folder)


if __name__ == "__main__":
    main()
