"""The simulated program. Its handlers are coroutines, because threads are not simulated."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from functools import partial

from storage.api.errors import StoreUnavailable
from tests.simulation.clients import SECRET
from tests.simulation.facts import Called, CallEnded
from tests.simulation.loop import CURRENT

TRAITS = {
    "filters": ["cmd/#", "dash/#"],
    "retry": [1],
    "concurrency": 1,
    "by_topic": False,
    "timeout": None,
    "reject_on": [],  # names from EXCEPTIONS
    "wait_on": [],
    "call_s": 0,  # the longest time that an ordinary call takes
    "output": None,  # the keyword arguments with which the handler publishes for each message
}
EXCEPTIONS = {
    one.__name__: one for one in (ValueError, ConnectionError, TimeoutError, StoreUnavailable)
}
COLLECTOR = "collector"
"""The handler that receives the outputs of the other handlers, and never fails."""
HANG_S = 7.0
"""Longer than a stop waits for a call."""


def handlers_of(plan):
    """Return all traits of each handler, by name."""
    handlers = {name: TRAITS | traits for name, traits in plan.handlers.items()}
    if any(traits["output"] for traits in handlers.values()):
        handlers[COLLECTOR] = TRAITS | {"filters": ["out/#"]}
    return handlers


class Program:
    """Adds the handlers to each broker process. The flaws of a payload decide what a call does:

    bad: each call raises ValueError.
    unwanted: each call rejects the message.
    flaky: the first call raises RuntimeError.
    slow: the first call hangs.
    fatal: each call that gets this far ends the process.

    outage_ends_s: until this time the program's database is down, and calls raise ConnectionError.
    is_repaired: bad messages no longer fail.
    busy_s: when a call last began or ended.
    """

    def __init__(self, world, kill):
        self.handlers = handlers_of(world.plan)
        self.outage_ends_s = self.busy_s = 0.0
        self.is_repaired = False
        self._world = world
        self._kill = kill
        self._chance = world.plan.chance("calls")
        self._numbers = itertools.count(1)
        self._calls = Counter()

    def add_to(self, plugin):
        for name, traits in self.handlers.items():
            options = {key: traits[key] for key in ("retry", "concurrency", "by_topic", "timeout")}
            for key in ("reject_on", "wait_on"):
                options[key] = tuple(EXCEPTIONS[one] for one in traits[key])
            plugin.handler(name, *traits["filters"], **options)(partial(self._call, plugin, name))

    def _note(self, *fact):
        self.busy_s = self._world.loop.time()
        self._world.facts.add(*fact)

    async def _call(self, plugin, name, message):
        loop, number = self._world.loop, next(self._numbers)
        began_s, timeout_s = loop.time(), self.handlers[name]["timeout"]
        key, _, *flaws = message.payload.decode().split()
        fields = message.topic, message.qos, message.id, message.publisher, message.sequence
        self._note(Called, number, name, key, *fields, message.dup)
        try:
            result = await self._work(plugin, name, key, flaws)
        except asyncio.CancelledError:
            is_late = timeout_s and loop.time() >= began_s + timeout_s
            self._note(CallEnded, number, "TimeoutError" if is_late else "cancelled")
            raise
        except Exception as error:
            self._note(CallEnded, number, type(error).__name__)
            raise
        self._note(CallEnded, number, result)
        if result == "rejected":
            message.reject()
        elif result == "fatal":
            CURRENT.get().pause()  # a process can be killed only between two callbacks
            loop.later(0, self._kill)
            await loop.create_future()

    async def _work(self, plugin, name, key, flaws):
        traits = self.handlers[name]
        self._calls[name, key] += 1
        is_first = self._calls[name, key] == 1
        if "slow" in flaws and is_first:
            await asyncio.sleep(HANG_S)
        elif traits["call_s"]:
            await asyncio.sleep(traits["call_s"] * self._chance.random())
        if "flaky" in flaws and is_first:
            raise RuntimeError(SECRET)
        if "bad" in flaws and not self.is_repaired:
            raise ValueError(SECRET)
        if "fatal" in flaws:
            return "fatal"
        if "unwanted" in flaws:
            return "rejected"
        if name != COLLECTOR and self._world.loop.time() < self.outage_ends_s:
            raise ConnectionError(SECRET)
        if traits["output"]:
            await plugin.publish(f"out/{name}", key.encode() + b" " + SECRET, **traits["output"])
        return "handled"
