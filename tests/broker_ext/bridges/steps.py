"""Helpers for bridge tests, and a fake remote broker.

The tests call the broker with the bridge `edge` or the gateway, and the remote broker `hub`. `end`
is the remote end of one bridge connection.
"""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

from broker_ext.config.bridges import BRIDGE_PREFIX, bridges_settings
from broker_ext.wire import Connack, Connect, Decoder, Properties, Suback, Subscribe
from storage.api.outbox import SESSIONS
from tests.support.clock import pass_time
from tests.support.mqtt import Client, running
from tests.support.ports import free_port
from tests.support.waiting import REPLY_TIMEOUT_S, until

SESSION = BRIDGE_PREFIX + b"up"
OUT = {"pattern": "out/#", "qos": 2}
IN = {"pattern": "in/#", "direction": "in", "qos": 2}


def options(port, *topics, **more):
    """The YAML of a bridge that redials at once."""
    return {
        "addresses": [f"mqtt://127.0.0.1:{port}"],
        "topics": list(topics or [OUT]),
        "reconnect_delay": 0.02,
        "max_reconnect_delay": 0.02,
    } | more


def patterns(*filters, **more):
    return [{"pattern": one, "qos": 1} | more for one in filters]


def bridged(port, *topics, **more):
    return bridges_settings({"up": options(port, *topics, **more)})


@asynccontextmanager
async def gateway(remote, *topics, backend=None, **more):
    async with running(backend, bridges=bridged(remote.port, *topics, **more)) as broker:
        yield broker


def bridge(broker):
    (only,) = broker.core.bridges.bridges
    return only


async def connected(broker, times=1):
    """Wait until the bridge has connected ``times`` times, and is subscribed."""
    one = bridge(broker)
    await until(lambda: one.metrics.connects >= times and one.link and one.link.is_ready.is_set())


async def publish(broker, topic, *payloads, qos=1, **more):
    for payload in payloads:
        broker.core.router.publish(topic, payload, qos, **more)
    await broker.core.committer.drain()


async def in_time(edge, condition, *others):
    """Advance the clock a second at a time until the condition holds.

    Before each second, wait for pending packets, and for the commits of ``edge`` and of the remote
    brokers in ``others``.
    """

    async def is_so():
        link = bridge(edge).link
        for _ in range(2):
            for broker in (edge, *others):
                await broker.core.committer.drain()
            if link is None or not await _round_trip(link.connection):
                return condition()
        if not condition():
            pass_time(edge, 1)
        return condition()

    await until(is_so)


async def _round_trip(connection):
    answers = []
    connection.ping(lambda: answers.append(True))
    await until(lambda: answers or connection.ended)
    return not connection.ended


async def backlog(edge, session=SESSION):
    await edge.core.committer.drain()
    return (await edge.store.backlog(session, edge.clock.now_ms())).messages


async def dead_letters(edge):
    await edge.core.committer.drain()
    return await edge.store.outbox.dead_letters(SESSIONS)


def events(broker, kind):
    return [event.about for event in broker.core.events.after(kind=kind)]


async def losses(broker):
    await broker.core.committer.drain()
    return [(one.client_id, one.code, one.reason) for one in await broker.store.losses()]


async def grant(end):
    """Grant the bridge's next SUBSCRIBE, and keep it in ``subscribed``."""
    end.subscribed = await end.next(Subscribe)
    end.send(Suback(end.subscribed.packet_id, bytes(one.qos for one in end.subscribed.filters)))


class Scripted:
    """A fake remote broker. Each accepted connection is a raw ``Client`` that the test drives."""

    def __init__(self):
        self.port = free_port()
        self._accepted = asyncio.Queue()
        self._all = []
        self._server = None

    async def listen(self, tls=None):
        self._server = await asyncio.start_server(self._take, "127.0.0.1", self.port, ssl=tls)

    def _take(self, reader, writer):
        end = Client(SimpleNamespace(hooks_by_name={}), reader, writer)
        end._decoder = Decoder()
        self._all.append(end)
        self._accepted.put_nowait(end)

    async def dialled(self):
        """The next connection, with its CONNECT in ``hello``."""
        end = await asyncio.wait_for(self._accepted.get(), REPLY_TIMEOUT_S)
        end.hello = await end.next(Connect)
        end.version = end.hello.version
        end._packets.extend(end._decoder.accept())
        return end

    async def accept(self, *pairs, present=False, subscribes=False):
        """The next connection, accepted. pairs: the properties of the CONNACK."""
        end = await self.dialled()
        end.send(Connack(present, 0, Properties(pairs) if pairs else None))
        if subscribes:
            await grant(end)
        return end

    def close(self):
        self._server.close()
        for end in self._all:
            end.abort()
