"""Kills a broker repeatedly under load, and checks the packets with the simulation's oracle.

A seed determines the clients' actions, and how and when each process dies. The operating system
determines the interleaving, so a failure may need a few runs with its seed to appear again.

With ``--sealed``, the store is encrypted and its keys are rotated. With ``--full``, the disk is
full from time to time.
"""

import asyncio
import contextlib
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.wire import Packet, Publish
from storage import open_store
from storage.api.errors import StoreError
from storage.encryption.keys import add_key, read_keys
from tests.crash.broker import Broker, Fate
from tests.crash.clients import (
    ANSWER_S,
    VERSED,
    Client,
    Link,
    Member,
    Publisher,
    Subscriber,
    World,
)
from tests.crash.points import POINTS, points_of
from tests.simulation.facts import Down, Ended, Retained, Stored
from tests.simulation.oracle.evidence import key_of
from tests.support.ports import free_port

Kind = Literal["lmdb", "sqlite"]
LIVE_S = (0.15, 0.9)
"""How long a process lives, from when it listens, if no crash point ends it before."""
ACCEPTED_MIN = 30
"""The least number of acknowledged messages per kill. Usually there are twice as many."""
WINDOWS = (3, 20, 100)
OPENINGS = ("boot.", "create.")
"""The points at which a process dies before it listens."""


def _clients(world: World) -> tuple[list[Publisher], list[Subscriber]]:
    publishers = [
        Publisher(world, "pub0"),
        Publisher(world, VERSED, versed=True),
        Publisher(world, "pub2", clean=True),
    ]
    end = {"end": 1}
    subscribers = [
        Subscriber(world, "auditor", {"#": 2}),
        Subscriber(world, "overlap", {"t/#": 1, "t/+": 2, "t/1": 1, **end}, offline=0.03),
        Subscriber(world, "churn", {"u/#": 1, **end}, ("t/0", "t/+", "+/1", "u/2", "t/kept/#")),
        Subscriber(world, "sleeper", {"t/+": 2, **end}, offline=0.4),
        Subscriber(world, "forgetful", {"+/2": 1, **end}, ("u/#",), forgetful=True),
        Member(world, "crew-1", offline=0.03),
        Member(world, "crew-2", offline=0.1),
        Subscriber(world, "brief", {"t/+": 1, **end}, offline=0.2, expiry_s=1),
        Subscriber(world, "passing", {"+/1": 2, **end}, ("u/#",), offline=0.1, expiry_s=2),
    ]
    return publishers, subscribers


class Verdict(NamedTuple):
    """The result of a campaign.

    wrong: the first violations, or "" if there are none.
    counts: how often the oracle saw each kind of event.
    """

    wrong: str
    counts: Counter[str]


class Campaign:
    """One run, with at least ``kills`` crashes. Crashes during startup do not count."""

    def __init__(
        self,
        folder: Path,
        store: Kind,
        seed: int,
        kills: int,
        *,
        is_encrypted: bool = False,
        is_short: bool = False,
    ) -> None:
        self.rng = random.Random(f"{seed}/{store}")  # noqa: S311 - no secret
        self.store: Kind = store
        self.kills = kills
        self._sealing = random.Random(f"{seed}/{store}/sealing")  # noqa: S311 - no secret
        keys = folder / "keys" if is_encrypted else None
        if keys is not None:
            add_key(keys, "k0")
        self._keys = 1
        self.broker = Broker(folder, store, free_port(), keys)
        self.is_short = is_short
        self.world = World(seed, self.broker.port, may_refuse=is_short)
        self.facts = self.world.facts
        self.folder = folder
        self.publishers, self.subscribers = _clients(self.world)
        self.clients: list[Client] = [*self.publishers, *self.subscribers]
        self.tell: Callable[[str], None] = lambda _: None

    async def run(self) -> Verdict:
        """Run and check the campaign. After a violation, ``history.txt`` has the recording."""
        await self._live()
        findings = self.facts.findings()
        if findings:
            self.facts.write(self.folder / "history.txt")
        self.facts.reached["deaths"] = sum(type(fact) is Down for fact in self.facts)
        return Verdict(self.facts.report(findings), self.facts.reached)

    async def _live(self) -> None:
        try:
            fate: Fate | None = None
            served = 0
            while served < self.kills or self._is_too_little(served):
                fate = self._fate(fate)
                how = await self._one_life(fate)
                self.world.note_death(how)
                if how.startswith(OPENINGS):
                    # inspecting opens the store, so sometimes leave the recovery to the broker
                    if self.rng.random() < 0.5:
                        await self._inspect()
                else:
                    served += 1
                    await self._inspect()
                self.tell(f"{served}/{self.kills} {how}")
            await self._drain()
            await self._inspect()
        finally:
            await self.broker.kill()
            for client in self.clients:
                await client.leave()

    def _is_too_little(self, served: int) -> bool:
        """Whether a slow machine got so little done that there is hardly anything to judge."""
        return self.world.accepted < ACCEPTED_MIN * self.kills and served < 5 * self.kills

    def _fate(self, before: Fate | None) -> Fate:
        """Choose a crash point or a random kill. ``before`` is None for the first process."""
        rng = self.rng
        window = rng.choice(WINDOWS)
        if before is not None and before.point.startswith("boot.") and rng.random() < 0.5:
            return before  # crash repeatedly at the same step of startup
        if rng.random() < 0.3:
            return Fate("", 0, window, self.is_short)
        point = rng.choice(points_of(self.store, is_new=before is None))
        return Fate(point, rng.randint(1, POINTS[point].most), window, self.is_short)

    async def _one_life(self, fate: Fate) -> str:
        """Run the clients against a new process until it dies, and return how it died."""
        self.broker.start(fate)
        living = [asyncio.ensure_future(client.live()) for client in self.clients]
        lives_s = self.rng.uniform(*LIVE_S)
        try:
            if not await self.broker.listens():
                return self._dead_by_itself(fate)
            if self.broker.keys is not None and self._sealing.random() < 0.5:
                await asyncio.to_thread(self._rotate, self.broker.keys)
            if await self.broker.died(2 * lives_s if fate.point else lives_s):
                return self._dead_by_itself(fate)
            if fate.point.startswith("stop."):
                self.world.is_stopping = True
                self.broker.send(signal.SIGTERM)
                await self.broker.died(10.0)
                return fate.point
            await self.broker.kill()
            return "random"
        finally:
            self.world.is_stopping = False
            for task in living:
                task.cancel()
            for result in await asyncio.gather(*living, return_exceptions=True):
                if isinstance(result, Exception):
                    raise result
            await self.broker.kill()
            for client in self.clients:
                await client.leave()

    def _rotate(self, keys: Path) -> None:
        """Add a new key, and ask the broker to re-encrypt the store. A crash may interrupt that."""
        add_key(keys, f"k{self._keys}")
        self._keys += 1
        with contextlib.suppress(CannotOperate):  # it is dead, or dies now
            call(self.broker.data, "rekey")

    def _dead_by_itself(self, fate: Fate) -> str:
        code = self.broker.exit_code
        if code != -signal.SIGKILL or not fate.point:
            self.facts.fail("down", f"the process ended by itself, exit {code}")
            return "itself"
        return fate.point

    async def _inspect(self) -> None:
        """Check the store without a broker, and record its sessions and retained messages."""
        keyring = read_keys(file=self.broker.keys)
        store = open_store(self.store, self.broker.data, keyring=keyring)
        if not self.broker.data.exists():
            return
        try:
            opened = await store.open(now_ms=time.time_ns() // 1_000_000)
        except StoreError as error:
            self.facts.fail("down", f"the store cannot be opened: {error}")
            return
        try:
            problems = await store.check()
            minted = opened.minted if opened.minted not in ("created", "") else ""
            if minted == "the identity file is missing" and opened.log.head == 0:
                minted = ""  # the first start crashed before it served any client
            for problem in [*problems, f"a new generation: {minted}"] if minted else problems:
                self.facts.fail("damaged-store", problem)
            for client in self.clients:
                snapshot = await store.snapshot(client.name.encode())
                subscriptions = inbound = None
                if snapshot is not None:
                    inbound = snapshot.inbound
                    subscriptions = {
                        s.filter.decode(): s.granted_qos for s in snapshot.subscriptions
                    }
                self.facts.add(Stored, client.name, subscriptions, inbound or frozenset())
            retained = {
                entry.topic.decode(): entry.payload.partition(b" ")[0].decode()
                for entry in await store.retained()
            }
            self.facts.add(Retained, retained)
        finally:
            await store.close()

    # ------------------------------------------------------------------------------ the end

    async def _drain(self) -> None:
        """Start the broker for the last time, finish everything, receive everything."""
        self.world.is_wild = False
        self.broker.start(Fate())
        if not await self.broker.listens():
            self.facts.fail("down", f"no last start, exit {self.broker.exit_code}")
            return
        draining = [asyncio.ensure_future(self._drained(s)) for s in self.subscribers]
        for publisher in self.publishers:
            if not await publisher.finish():
                left = len(publisher.pending)
                text = f"{publisher.name}: {left} messages are not acknowledged"
                self.facts.fail("down", text)
        await self._all_ready()
        await self.publishers[0].connect()
        self.publishers[0].publish_end()
        await asyncio.gather(*draining)
        self.facts.add(Ended)
        await self._probe_retained()
        for client in self.clients:
            await client.leave()
        self.broker.send(signal.SIGTERM)
        if not await self.broker.died(20.0):
            self.facts.fail("down", "SIGTERM does not stop the broker")

    async def _all_ready(self) -> None:
        """Wait until all subscribers have subscribed to the end marker."""
        try:
            async with asyncio.timeout(ANSWER_S):
                while not all(s.is_ready for s in self.subscribers):  # noqa: ASYNC110 - of five
                    await asyncio.sleep(0.01)
        except TimeoutError:
            names = [s.name for s in self.subscribers if not s.is_ready]
            self.facts.fail("down", f"{names}: no SUBACK")

    async def _drained(self, subscriber: Subscriber) -> None:
        if not await subscriber.drain():
            self.facts.fail("lost", f"{subscriber.name}: it never sees the end")

    async def _probe_retained(self) -> None:
        """Ask for the retained messages as a new subscriber does."""
        probe = Probe(self.world)
        await probe.connect()
        self.facts.add(Retained, await probe.all_retained())
        await probe.leave()


class Probe(Subscriber):
    """Collects the retained messages."""

    clean = True

    def __init__(self, world: World) -> None:
        super().__init__(world, "probe", {})
        self._found: dict[str, str] = {}

    async def all_retained(self) -> dict[str, str]:
        """Subscribe, and collect until nothing more comes."""
        assert self.link is not None
        before = -1
        self._subscribe(self.link, {"+/kept/#": 1})
        while len(self._found) != before:
            before = len(self._found)
            await asyncio.sleep(0.3)
        return self._found

    def arrived(self, link: Link, packet: Packet) -> None:
        if isinstance(packet, Publish) and packet.retain:
            self._found[packet.topic.decode()] = key_of(packet)
        super().arrived(link, packet)


async def run(
    folder: Path,
    store: Kind,
    seed: int,
    kills: int,
    tell: Callable[[str], None] | None = None,
    *,
    is_encrypted: bool = False,
    is_short: bool = False,
) -> Verdict:
    """Run a campaign and check its recording.

    folder: an existing, empty directory.
    tell: called with a line of text for each crash.
    """
    campaign = Campaign(folder, store, seed, kills, is_encrypted=is_encrypted, is_short=is_short)
    if tell is not None:
        campaign.tell = tell
    return await campaign.run()
