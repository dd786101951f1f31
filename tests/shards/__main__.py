"""Kills, pauses, full disks, restores and cut links, under a fleet of TLS devices.

Run as root: python -m tests.shards. It fails if an acknowledged message is lost, a message of QoS 2
is repeated, a session is reset, two watchers see different orders, or the broker stays away. A
restore may repeat what came before it, and lose what was acknowledged after its backup.
"""

import argparse
import asyncio
import gc
import resource
import shutil
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from random import Random

import uvloop

from tests.broker_ext.cluster import network
from tests.broker_ext.cluster.faults import say
from tests.broker_ext.cluster.hosts import generated, loopback_names
from tests.shards import disks
from tests.shards.deployments import OneMachine, ThreeHosts
from tests.shards.traffic import Traffic

LOOK_S = 0.5
STEADY_S = 2
"""The time between two faults, and the final wait for duplicates."""


class Stuck(Exception):
    """The broker has not come back in time."""


class Campaign:
    def __init__(self, deployment, options):
        self.deployment = deployment
        self.options = options
        self.traffic = deployment.traffic
        self.chance = self.traffic.chance

    async def run(self):
        """Returns the findings."""
        self.deployment.start()
        async with asyncio.TaskGroup() as group:
            hosts, clients = self.deployment.hosts, self.traffic.clients
            tasks = [group.create_task(client.run(hosts, self.chance)) for client in clients]
            try:
                await self.wait(self.not_subscribed)
                tasks.append(group.create_task(self.traffic.publish()))
                await self.strike()
                tasks[-1].cancel()
                await self.drain()
            except Stuck as error:
                self.traffic.facts.fail(
                    "no-progress", f"after {self.options.patience:g} s: {error}"
                )
            for task in tasks:
                task.cancel()
        say(self.traffic.summary())
        return self.traffic.findings()

    def faults(self):
        """All kinds in a random order, again and again."""
        only = self.options.only
        faults = [one for one in self.deployment.faults if not only or one.__name__ in only]
        assert faults, f"there is no fault {only}"
        while True:
            yield from self.deployment.chance.sample(faults, len(faults))

    async def strike(self):
        for number, fault in enumerate(islice(self.faults(), self.options.faults), 1):
            gc.freeze()  # scanning millions of recorded facts would stall the clients
            await asyncio.sleep(STEADY_S)
            lasts_s = self.deployment.chance.uniform(0, self.options.outage)
            async with fault() as victim:
                say(f"{time.strftime('%X')} {number}: {fault.__name__} ({victim}), {lasts_s:.1f} s")
                await asyncio.sleep(lasts_s)
            repaired, before = time.monotonic(), self.traffic.acknowledged_by_shard()
            await self.wait(partial(self.not_serving, before))
            took_s, acknowledged = time.monotonic() - repaired, len(self.traffic.acknowledged())
            say(f"    serves {took_s:.1f} s later; {acknowledged} acknowledged")

    async def drain(self):
        """Wait for as long as the backlogs shrink."""
        least, since = float("inf"), time.monotonic()
        while outstanding := self.traffic.outstanding():
            if outstanding < least:
                least, since = outstanding, time.monotonic()
            if time.monotonic() - since > self.options.patience:
                raise Stuck(f"{outstanding} connections, answers and deliveries are missing")
            await asyncio.sleep(LOOK_S)
        await asyncio.sleep(STEADY_S)

    async def wait(self, obstacle):
        deadline = time.monotonic() + self.options.patience
        while reason := await obstacle():
            if time.monotonic() > deadline:
                raise Stuck(reason)
            await asyncio.sleep(LOOK_S)

    async def not_serving(self, before):
        """Return why service is not back, or "". ``before`` has the counts at the repair."""
        if reason := await self.deployment.failing():
            return reason
        if not self.traffic.is_online():
            return "clients are offline"
        now = self.traffic.acknowledged_by_shard()
        silent = [shard for shard in now if now[shard] == before[shard]]
        return f"shards {silent} acknowledge nothing" if silent else ""

    async def not_subscribed(self):
        reason = await self.deployment.failing()
        return reason or ("" if self.traffic.is_subscribed() else "clients have no SUBACK")


@contextmanager
def deployed(folder, options, *, has_disks):
    chance, of_clients = Random(options.seed), Random(f"clients {options.seed}")  # noqa: S311
    traffic = Traffic(options.devices, options.shards, options.period, of_clients)
    with ExitStack() as held:
        if options.one_machine:
            kind, hosts = OneMachine, held.enter_context(generated(folder, loopback_names()))[:1]
        else:
            files = generated(folder, network.NAMES, "--shards", str(options.shards))
            kind, hosts = ThreeHosts, held.enter_context(files)
            network.build(folder, hosts, options.delay_ms, 0)
        for host in hosts if has_disks else ():
            held.enter_context(disks.mounted(host.data))
        yield kind(hosts, options.shards, chance, traffic, has_disks=has_disks)


def read_options():
    parser = argparse.ArgumentParser(prog="python -m tests.shards", description=__doc__)
    add = parser.add_argument
    add(
        "--one-machine",
        action="store_true",
        help="`serve --shards` on loopback; root is only needed for the full disk",
    )
    add("--shards", type=int, default=3)
    add("--devices", type=int, default=1000)
    add("--faults", type=int, default=50)
    add("--only", nargs="+", metavar="FAULT", help="such as disk_full; the output has the names")
    add("--seed", type=int, default=1)
    add("--period", type=float, default=10, help="mean seconds between a device's messages")
    add("--outage", type=float, default=12, help="seconds that a fault lasts at most")
    add("--patience", type=float, default=180, help="seconds that the broker may take to return")
    add("--delay-ms", type=int, default=2, help="of each host's cable, each way")
    add("--keep", action="store_true", help="keep the logs of a run that passes")
    options = parser.parse_args()
    if not (options.one_machine or network.is_possible()):
        parser.error(f"without --one-machine it needs root, and {', '.join(network.PROGRAMS)}")
    return options


def main():
    options = read_options()
    if is_isolated := network.is_possible():
        network.isolate()
        network.run("ip link set lo up")
    else:
        say("no disk will be full, because none can be mounted")
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    folder = Path(tempfile.mkdtemp(prefix="shards-"))
    say(f"logs are in {folder}, and stay there if it fails")
    with deployed(folder, options, has_disks=is_isolated) as deployment:
        try:
            found = uvloop.run(Campaign(deployment, options).run())
        finally:
            deployment.end()
    if found:
        say(deployment.traffic.facts.report(found))
        deployment.traffic.facts.write(folder / "history.txt")
        sys.exit(f"{len(found)} violations")
    say("nothing is lost, no QoS 2 is repeated, and all watchers saw one order")
    if not options.keep:
        shutil.rmtree(folder)


if __name__ == "__main__":
    main()
