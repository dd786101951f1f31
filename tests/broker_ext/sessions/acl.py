"""An ACL that a test changes while the broker runs."""

import asyncio

from broker_ext.routing.topics import plain_filter
from broker_ext.sessions.backoff import RECHECK_MS_MAX
from tests.support.mqtt import Hooks
from tests.support.retention import run_retention

HOUR_MS = 3_600_000


class Acl:
    """A broker whose ACL denies the filters and topics that begin with one of ``denied``."""

    def __init__(self, broker, monkeypatch):
        self.broker = broker
        self.denied = ()
        self.questions = 0
        broker.core.router.checks_acl = True
        monkeypatch.setattr(Hooks, "may_subscribe", self.answer)
        monkeypatch.setattr(Hooks, "may_receive", self.answer)

    async def answer(self, name):
        self.questions += 1
        await asyncio.sleep(0)
        return not plain_filter(name).startswith(self.denied)

    async def publish(self, *topics, qos=1, retain=False):
        """Publish to each topic, with the topic as the payload."""
        for topic in topics:
            self.broker.core.router.publish(topic, topic, qos, retain=retain)
        await self.broker.core.committer.drain()

    async def paused(self):
        await self.broker.turns(lambda: b"c" in self.broker.core.losses.denied)

    async def wait(self, ms=RECHECK_MS_MAX):
        """Advance the clock, and wait until the broker has rechecked denied subscriptions."""
        self.broker.clock.advance(ms=ms)
        self.broker.core.registry.recheck_denied()
        await self.broker.turns(lambda: self.broker.session(b"c").denials._task is None)

    async def allow(self):
        self.denied = ()
        await self.wait()

    async def prune_and_crash(self):
        self.broker.core._checkpoint()
        await self.broker.core.committer.drain()
        self.broker.clock.advance(ms=10_000)
        await run_retention(self.broker.core)
        await self.broker.crash_and_restart()
        self.broker.core.router.checks_acl = True


def topics(prefix, count):
    return [b"%s/%d" % (prefix, n) for n in range(count)]
