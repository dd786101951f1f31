"""The simulated program. Its handlers are coroutines, because threads are not simulated."""

import asyncio
import itertools
from collections import Counter
from functools import partial

from storage.api.errors import StoreUnavailable
from tests.simulation.clients import SECRET
from tests.simulation.commands import program as commands
from tests.simulation.facts import Called, CallEnded, LossTold, Replayed, Started
from tests.simulation.loop import CURRENT
from tests.simulation.timers import program as timers

TRAITS = {
    "filters": ["cmd/#", "dash/#"],
    "retry": [1],
    "concurrency": 1,
    "by_topic": False,
    "batch": None,
    "timeout": None,
    "reject_on": [],  # names from EXCEPTIONS
    "wait_on": [],
    "call_s": 0,  # the longest time that an ordinary call takes
    "output": None,  # the keyword arguments of the `plugin.publish` that follows each message
    "answers": 0,  # how often the handler calls `message.publish` for each message
}
EXCEPTIONS = {
    one.__name__: one for one in (ValueError, ConnectionError, TimeoutError, StoreUnavailable)
}
COLLECTOR = "collector"
"""The handler that receives the outputs of the other handlers, and never fails."""
RECEIVER = "receiver"
"""The client whose persistent session subscribes to the answers with QoS 2."""
REPLAYED_ANSWERS = "answer/replayed"
HANG_S = 7.0
"""Longer than a stop waits for a call."""
LONG_S = 1.8
"""Longer than a proxy leaves a connection open."""
MINUTE_S, HOUR_S = 1.5, 5.0
"""What a world uses for the minute and the hour of uptime that a postponed message waits for."""


def handlers_of(plan):
    """Return all traits of each handler, by name."""
    handlers = {name: TRAITS | traits for name, traits in plan.handlers.items()}
    if any(traits["output"] for traits in handlers.values()):
        handlers[COLLECTOR] = TRAITS | {"filters": ["out/#"]}
    for traits in handlers.values():
        traits["overloads_at_once"] = "broker_ext.sessions.sender.OVERLOAD_CHECKS" in plan.constants
    return handlers


def filters_of(traits, release):
    """Return a handler's filters in a release. Only a world with a fleet has "narrow"."""
    filters = traits["filters"]
    if release == "mistypes":
        return [filters[0].replace("/", "x/", 1), *filters[1:]]
    return traits["narrow"] if release == "narrow" else filters


class Program:
    """Adds the handlers to each broker process. The flaws of a payload decide what a call does:

    bad: each call raises ValueError.
    unwanted: each call rejects the message.
    flaky: the first call raises RuntimeError.
    slow: the first call hangs.
    long: each call takes LONG_S.
    fatal: each call that gets this far ends the process.
    delay:KEY:SECONDS, cancel:KEY: each call delays a message or cancels one, before it may fail.
    send:ID:SECONDS, recall:ID: the same for a command.

    A bad release "raises" KeyError, "rejects" or "crashes" for every message, or "mistypes" a
    filter.

    release: the release that the next start runs, or "" for the good release.
    running: the release of the latest start.
    outage_ends_s: until this time the program's database is down, and calls raise ConnectionError.
    is_repaired: bad messages no longer fail.
    busy_s: when the program last started, or a call last began or ended.
    """

    def __init__(self, world, kill):
        self.handlers = handlers_of(world.plan)
        self.release = self.running = ""
        self.outage_ends_s = self.busy_s = 0.0
        self.is_repaired = False
        self._world = world
        self._kill = kill
        self._chance = world.plan.chance("calls")
        self._numbers = itertools.count(1)
        self._met = Counter()

    def add_to(self, plugin):
        self.running = self.release
        self._note(Started, self.release)
        for name, traits in self.handlers.items():
            keys = "retry", "concurrency", "by_topic", "batch", "timeout"
            options = {key: traits[key] for key in keys}
            for key in ("reject_on", "wait_on"):
                options[key] = tuple(EXCEPTIONS[one] for one in traits[key])
            options["on_loss"] = partial(self._on_loss, name)
            filters = filters_of(traits, self._release_of(name))
            plugin.handler(name, *filters, **options)(partial(self._call, plugin, name))

    def _release_of(self, name):
        return "" if name == COLLECTOR else self.running

    def _has_database(self):
        return self._world.loop.time() >= self.outage_ends_s

    def _note(self, *fact):
        self.busy_s = self._world.loop.time()
        self._world.facts.add(*fact)

    async def _on_loss(self, name, lost):
        is_up = self._has_database()
        self._note(LossTold, name, lost.reason, is_up)
        if not is_up:
            raise ConnectionError(SECRET)

    async def _call(self, plugin, name, argument):
        loop, traits = self._world.loop, self.handlers[name]
        began_s, timeout_s = loop.time(), traits["timeout"]
        messages = argument if traits["batch"] else [argument]
        if messages[0].replayed:
            await self._replay(name, messages)
            return
        unsettled = {next(self._numbers): message for message in messages}
        for number, message in unsettled.items():
            key = message.payload.decode().split()[0]
            fields = message.topic, message.qos, message.id, message.publisher, message.sequence
            self._note(Called, number, name, key, *fields, message.dup, tuple(unsettled))
        try:
            result = await self._work(plugin, name, unsettled)
        except asyncio.CancelledError:
            is_late = timeout_s and loop.time() >= began_s + timeout_s
            self._end(unsettled, "TimeoutError" if is_late else "cancelled")
            raise
        except Exception as error:
            self._end(unsettled, type(error).__name__)
            raise
        self._end(unsettled, result)
        if result == "fatal":
            CURRENT.get().pause()  # a process can be killed only between two callbacks
            loop.later(0, self._kill)
            await loop.create_future()

    async def _replay(self, name, messages):
        """Handle replayed messages, which meet outages, and fail if they are bad or unwanted."""
        traits = self.handlers[name]
        for message in messages:
            key = message.payload.decode().split()[0]
            self._note(Replayed, name, key, message.id, message.sequence)
        await asyncio.sleep(traits["call_s"] * self._chance.random())
        if not self._has_database():
            raise ConnectionError(SECRET)
        for message in messages:
            flaws = message.payload.decode().split()[2:]
            if traits["answers"]:
                message.publish(f"{REPLAYED_ANSWERS}/{name}", b" " + SECRET, qos=2)
            if "bad" in flaws and not self.is_repaired:
                raise ValueError(SECRET)
            if "unwanted" in flaws:
                message.reject()

    def _end(self, numbers, result):
        for number in numbers:
            self._note(CallEnded, number, result)

    async def _work(self, plugin, name, unsettled):
        """Handle the messages of a call, and remove the rejected messages from the dictionary."""
        traits, release = self.handlers[name], self._release_of(name)
        await self._take_time(name, unsettled.values())
        for number, message in list(unsettled.items()):
            flaws = message.payload.decode().split()[2:]
            # These answers must not be published if the call fails below. The leading space tells
            # the common rules that no client has published the payload.
            for part in range(traits["answers"]):
                message.publish(f"answer/{name}", b" %d %d %s" % (number, part, SECRET), qos=2)
            timers.obey(self._world, message, number)
            commands.obey(self._world, message, number)
            if release == "raises":
                raise KeyError(SECRET)
            if self._meets_first(name, message, "flaky"):
                raise RuntimeError(SECRET)
            if "bad" in flaws and not self.is_repaired:
                raise ValueError(SECRET)
            if "fatal" in flaws or release == "crashes":
                return "fatal"
            if "unwanted" in flaws or release == "rejects":
                del unsettled[number]
                self._end([number], "rejected" if "unwanted" in flaws else "wrongly rejected")
                message.reject()
        if unsettled and name != COLLECTOR and not self._has_database():
            raise ConnectionError(SECRET)
        for message in unsettled.values() if traits["output"] else ():
            key = message.payload.split()[0]
            await plugin.publish(f"out/{name}", key + b" " + SECRET, **traits["output"])
        return "handled"

    async def _take_time(self, name, messages):
        if [one for one in messages if self._meets_first(name, one, "slow")]:
            await asyncio.sleep(HANG_S)
        elif any(b"long" in one.payload.split() for one in messages):
            await asyncio.sleep(LONG_S)
        elif call_s := self.handlers[name]["call_s"]:
            await asyncio.sleep(call_s * self._chance.random())

    def _meets_first(self, name, message, flaw):
        """Whether a message has a flaw that a handler meets for the first time."""
        key, _, *flaws = message.payload.decode().split()
        self._met[name, key, flaw] += 1
        return flaw in flaws and self._met[name, key, flaw] == 1
