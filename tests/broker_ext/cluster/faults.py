"""Faults on three hosts that run the files of `cluster-init`, under a fleet of devices.

Run as root: python -m tests.broker_ext.cluster.faults. Fails if an acknowledged message is lost, a
session is reset, or a node that the fault left running serves too late after NATS has a leader.
"""

import argparse
import asyncio
import re
import resource
import shutil
import sys
import tempfile
import time
from contextlib import closing
from datetime import datetime
from itertools import cycle, islice
from pathlib import Path
from random import Random
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM
from statistics import median
from typing import NamedTuple

import uvloop

from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.fleet import Fleet, Probe, Wire
from tests.broker_ext.cluster.hosts import generated, start
from tests.support.waiting import until

STEADY_S = 2
ELECTED = re.compile(r"\] (\S+ \S+) \[INF\] JetStream cluster new (?:stream|metadata) leader")
"""JetStream answers no question about a stream while either leader is missing."""
FAULTS = (
    ("owner", "killed"),
    ("owner's host", "unplugged"),
    ("owner", "frozen"),
    ("NATS leader", "killed"),
    ("standby's host", "unplugged"),
    ("owner", "stopped"),
    ("NATS follower", "frozen"),
    ("NATS leader's host", "unplugged"),
    ("standby", "killed"),
    ("owner's host", "frozen"),
    ("owner", "moved"),
    ("owner's host", "killed"),
)


def say(line):
    print(line, flush=True)  # noqa: T201


class Result(NamedTuple):
    """Seconds from the fault until the slowest surviving node served, and until NATS had elected a
    leader (0 = it kept its leader). returned: from the repair until all nodes served."""

    fault: str
    served: float
    elected: float
    returned: float

    @property
    def late(self):
        return max(self.served - self.elected, 0)


class Campaign:
    def __init__(self, hosts, options):
        self.hosts, self.options = hosts, options
        self.chance = Random(options.seed)  # noqa: S311
        self.fleet = Fleet(hosts, options.devices, Random(options.seed))  # noqa: S311
        self.probes = {host: Probe(host) for host in hosts}

    async def run(self):
        """Inject all faults, and return whether the campaign passed."""
        fleet = self.fleet
        for host in self.hosts:
            host.start("nats")
        await start(*self.hosts)
        async with asyncio.TaskGroup() as group:
            work = [*map(fleet.device, range(fleet.size)), *map(Probe.run, self.probes.values())]
            tasks = [group.create_task(one) for one in work]
            faults = islice(cycle(FAULTS), self.options.faults)
            results = [await self.fault(*fault) for fault in faults]
            await until(self.settled, timeout_s=120)
            if self.options.large_mb:
                await self.large_message()
            owed = set(fleet.acknowledged)
            for _ in range(60):
                if not (lost := owed.difference(fleet.received)):
                    break
                await asyncio.sleep(1)
            for task in tasks:
                task.cancel()
        report(results)
        late = sum(result.late > self.options.within for result in results)
        say(f"{len(owed)} acknowledged, {len(lost)} lost, {fleet.resets} resets, {late} late")
        return not (lost or fleet.resets or late)

    async def settled(self):
        """The owner and the NATS leader, if all servers and nine in ten devices are up."""
        if len(self.fleet.online) < 0.9 * self.fleet.size:
            return None
        for host in self.hosts:
            await host.ready()
        found = await self.hosts[0].ask()
        states = {server["state"]: server["name"] for server in found["servers"]}
        if states.keys() != {"leader", "current"} or not found["owner"]:
            return None
        named = {host.name: host for host in self.hosts}
        return named[found["owner"]], named[states["leader"]]

    def other(self, host):
        return self.chance.choice([one for one in self.hosts if one is not host])

    async def fault(self, who, how):
        owner, leader = await until(self.settled, timeout_s=120)
        host = leader if "NATS" in who else owner
        if "standby" in who or "follower" in who:
            host = self.other(host)
        parts = ["node", "nats"] if "host" in who else ["nats" if "NATS" in who else "node"]
        survivors = [one for one in self.hosts if one is not host or "node" not in parts]
        await self.inject(host, parts, how)
        begun = time.time()
        served = await self.served(survivors, begun)
        elected = max([begun, *(at for at in self.elections() if at < served)])
        await self.repair(host, parts, how)
        repaired = time.time()
        returned = await self.served(self.hosts, repaired) - repaired
        result = Result(f"{who} {how}", served - begun, elected - begun, returned)
        say(
            f"{time.strftime('%X', time.localtime(begun))} {result.fault} ({host.name}; owner"
            f" {owner.name}, leader {leader.name}): served {result.served:.1f}, elected"
            f" {result.elected:.1f}, returned {returned:.1f}"
        )
        return result

    async def inject(self, host, parts, how):
        if how == "unplugged":
            network.unplug(host)
        elif how == "moved":
            heir = self.other(host)
            await heir.ask("cluster_move", node=heir.name)
        else:
            for part in parts:
                host.send({"killed": SIGKILL, "frozen": SIGSTOP, "stopped": SIGTERM}[how], part)

    async def repair(self, host, parts, how):
        if how == "unplugged":
            network.plug(host)
        for part in parts:
            if how == "frozen":
                host.send(SIGCONT, part)
            elif how in ("killed", "stopped"):
                await host.exit_code(part)
                host.start(part)

    async def served(self, hosts, begun):
        """Wait until the hosts have served steadily for a while. Returns since when."""

        def steady():
            since = max(self.probes[host].serves_since(begun) for host in hosts)
            return since + STEADY_S < time.time() and since

        return await until(steady, timeout_s=120)

    def elections(self):
        """Yield the time of each NATS leader election, from the servers' logs."""
        for host in self.hosts:
            for stamp in ELECTED.findall(host.log("nats")):
                yield datetime.strptime(stamp, "%Y/%m/%d %H:%M:%S.%f").astimezone().timestamp()

    async def large_message(self):
        await until(lambda: 1 in self.fleet.subscribed, timeout_s=60)
        owner, _ = await until(self.settled, timeout_s=60)
        message = "d/1", self.chance.randbytes(self.options.large_mb * 1_000_000)
        begun, sent = time.time(), network.sent_bytes()
        with closing(await Wire.open(owner, "")) as wire:
            await wire.publish(*message)
        self.fleet.acknowledged.append(message)
        stored = time.time() - begun
        await until(lambda: message in self.fleet.received, timeout_s=120)
        await self.served(self.hosts, time.time())
        gap = max(probe.longest_gap(begun) for probe in self.probes.values())
        say(f"the hosts have sent {(network.sent_bytes() - sent) / 1e6:.0f} MB")
        say(f"large message: PUBACK after {stored:.1f} s; others waited at most {gap:.1f} s")


def report(results):
    rows = {}
    for result in results:
        name = result.fault + (", with an election" if result.elected else "")
        rows.setdefault(name, []).append(result)
    say("| fault | runs | median | worst | worst after NATS has a leader | worst after repair |")
    for name, runs in sorted(rows.items()):
        served = [run.served for run in runs]
        late, returned = max(run.late for run in runs), max(run.returned for run in runs)
        times = " | ".join(f"{s:.1f} s" for s in (median(served), max(served), late, returned))
        say(f"| {name} | {len(runs)} | {times} |")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=50)
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--delay-ms", type=int, default=2, help="of each host's cable, each way")
    parser.add_argument("--mbit", type=int, default=0, help="bandwidth of each cable")
    parser.add_argument("--large-mb", type=int, default=0, help="end with a message of this size")
    parser.add_argument("--within", type=float, default=3, help="seconds that a node may take")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run that passes")
    options = parser.parse_args()
    if not network.is_possible():
        parser.error(f"it needs root, and {', '.join(network.PROGRAMS)}")
    network.isolate()
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    folder = Path(tempfile.mkdtemp(prefix="faults-"))
    say(f"logs are in {folder}, and stay there if it fails")
    with generated(folder, network.NAMES) as hosts:
        network.build(folder, hosts, options.delay_ms, options.mbit)
        if not uvloop.run(Campaign(hosts, options).run()):
            sys.exit(1)
    if not options.keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
