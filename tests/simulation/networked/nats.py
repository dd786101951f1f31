"""A fake NATS server with JetStream, and the part of nats-py that the brokers use.

One server stands in for a whole NATS cluster. It never loses an acknowledged record, but may lose
any message in transit.
"""

import asyncio
import itertools
import json
from base64 import b64decode, b64encode
from collections import Counter
from enum import Enum
from math import inf
from types import SimpleNamespace
from typing import NamedTuple

from nats.errors import ConnectionClosedError
from nats.errors import TimeoutError as NatsTimeoutError

from storage.log.links import ReadProgress
from tests.simulation.loop import CURRENT


class State(Enum):
    """The health of the server."""

    SOUND = "is sound"
    DOWN = "is down"
    FROZEN = "is frozen"
    FULL = "is full"
    LOSSY = "loses messages"


class Message(NamedTuple):
    subject: str
    data: bytes = b""
    reply: str = ""
    headers: dict | None = None


class _Refusal(Exception):
    """A JetStream API error, with the arguments ``err_code``, ``code`` and description."""


def _matches(pattern, subject):
    return subject == pattern or (pattern[-1] == "*" and subject.rpartition(".")[0] == pattern[:-2])


class Stream:
    """A JetStream stream in memory.

    records: number -> subject and data.

    record_bytes: what each record takes, whatever its data. 0 = the stream never fills.
    """

    def __init__(self, config, record_bytes):
        self.config = config
        self.record_bytes = record_bytes
        self.records = {}
        self.last = 0

    @property
    def bytes(self):
        return sum(self.record_bytes or len(data) for _, data in self.records.values())

    @property
    def is_full(self):
        return self.record_bytes and self.bytes + self.record_bytes > self.config["max_bytes"]

    def info(self, _question=None):
        state = {
            "first_seq": next(iter(self.records), self.last and self.last + 1),
            "last_seq": self.last,
            "bytes": self.bytes,
        }
        return {"config": self.config, "state": state}

    def update(self, config):
        self.config = config
        while self.record_bytes and self.bytes > config["max_bytes"]:
            del self.records[next(iter(self.records))]
        return self.info()

    def purge(self, question):
        self.records = {
            number: (subject, data)
            for number, (subject, data) in self.records.items()
            if number >= question["seq"] or subject != question.get("filter", subject)
        }
        return {"success": True}

    def get(self, question):
        if "last_by_subj" in question:
            number = self._last_of(question["last_by_subj"])
        elif "next_by_subj" in question:
            numbers = self._numbers_of(question["next_by_subj"], self.records)
            number = next((one for one in numbers if one >= question["seq"]), 0)
        else:
            number = question.get("seq", next(iter(self.records), 0))
        if number not in self.records:
            raise _Refusal(10037, 404, "no message found")
        return {"message": {"seq": number, "data": b64encode(self.records[number][1]).decode()}}

    def _numbers_of(self, subject, numbers):
        return (number for number in numbers if self.records[number][0] == subject)

    def _last_of(self, subject):
        return next(self._numbers_of(subject, reversed(self.records)), 0)

    def append(self, message):
        for name, last in {
            "Nats-Expected-Last-Sequence": self.last,
            "Nats-Expected-Last-Subject-Sequence": self._last_of(message.subject),
        }.items():
            if int(message.headers.get(name, last)) != last:
                raise _Refusal(10071, 400, f"wrong last sequence: {last}")
        self.last += 1
        self.records[self.last] = message.subject, message.data


class Server:
    """Routes messages and serves the JetStream API.

    pending_max: a paused process with more unread messages is dropped, as a slow consumer.

    record_bytes: see ``Stream``. It lets a few records fill a log of the least size.
    unreachable: the machines that nothing comes from or gets to.
    on_update: is called with the new configuration of a stream.
    on_full: is called when a stream refuses a record for its size, with the writer's number.
    """

    def __init__(self, world):
        speeds = world.plan.speeds
        self.world = world
        self.pending_max = speeds.get("pending_max", inf)
        self.record_bytes = speeds.get("record_bytes", 0)
        self.payload_max = speeds.get("payload_max", 1 << 20)
        self.on_update = lambda _: None
        self.on_full = lambda _: None
        self.state = State.SOUND
        self.streams = {}
        self.connections = []
        self.unreachable = set()
        self.inboxes = itertools.count(1)
        self._chance = world.plan.chance("nats")
        self._frozen = []

    def set_state(self, state):
        self.state = state
        for connection in self.connections[:] if state is State.DOWN else ():
            self.drop(connection)
        frozen, self._frozen = self._frozen, []
        for connection, item in frozen:
            self.receive(connection, item)

    def dump(self):
        """Return the streams as they are on the server's disk."""
        return json.dumps(
            [
                (one.config, one.last, [(n, s, b64encode(d).decode()) for n, (s, d) in records])
                for one in self.streams.values()
                for records in [one.records.items()]
            ]
        )

    def load(self, text):
        self.streams = {}
        for config, last, records in json.loads(text):
            stream = self.streams[config["name"]] = Stream(config, self.record_bytes)
            stream.last, stream.records = last, {n: (s, b64decode(d)) for n, s, d in records}

    def drop(self, connection):
        if connection in self.connections:
            self.connections.remove(connection)
            connection.push(None)

    def receive(self, connection, item):
        """Handle a client's message, or the future that stands for its ping."""
        if connection not in self.connections:
            return
        if self.state is State.FROZEN:
            self._frozen.append((connection, item))
        elif type(item) is not Message:
            connection.push(item)
        elif not self._is_lost():
            try:
                self._handle(item)
            except _Refusal as refusal:
                error = dict(zip(("err_code", "code", "description"), refusal.args, strict=True))
                self._answer(item, {"error": error})

    def _is_lost(self):
        return self.state is State.LOSSY and self._chance.random() < 0.3

    def _route(self, message):
        for connection in self.connections[:]:
            if connection.listens_to(message.subject) and not self._is_lost():
                connection.push(message)
                if connection.process.is_paused and connection.pending > self.pending_max:
                    self.world.reached["slow consumer of NATS"] += 1
                    self.drop(connection)

    def _answer(self, message, answer):
        if message.reply:
            self._route(Message(message.reply, json.dumps(answer).encode()))

    def _handle(self, message):
        if message.subject.startswith("$SYS."):
            data = {"max_payload": self.payload_max, "jetstream": {"config": {"sync_always": True}}}
            self._answer(message, {"server": {"name": "nats"}, "data": data})
        elif message.subject.startswith("$JS.API."):
            if message.reply:
                self._serve(message)
        else:
            self._route(message)
            for stream in self.streams.values():
                if _matches(stream.config["subjects"][0], message.subject):
                    self._append(stream, message)

    def _append(self, stream, message):
        if stream.is_full:
            self.on_full(int(message.subject.rpartition(".")[2]))
        if stream.is_full or self.state is State.FULL:
            raise _Refusal(10077, 503, "maximum bytes exceeded")
        stream.append(message)
        if pushes := stream.config.get("republish"):
            headers = {"Nats-Sequence": str(stream.last)}
            self._route(Message(pushes["dest"], message.data, headers=headers))
        self._answer(message, {"seq": stream.last})

    def _serve(self, message):
        *_, kind, verb, name = message.subject.split(".")
        question = json.loads(message.data or "{}")
        if verb == "CREATE" and name not in self.streams:
            self.streams[name] = Stream(question, self.record_bytes)
        if verb == "CREATE" and self.streams[name].config != question:
            raise _Refusal(10058, 400, "stream name already in use with a different configuration")
        if name not in self.streams:
            raise _Refusal(10059, 404, "stream not found")
        stream = self.streams[name]
        if kind == "DIRECT":
            numbers = [number for number in stream.records if number >= question["seq"]]
            for number in numbers[: question["batch"]]:
                headers = {"Nats-Sequence": str(number)}
                self._route(Message(message.reply, stream.records[number][1], headers=headers))
            self._route(Message(message.reply, headers={"Status": "204" if numbers else "404"}))
        else:
            serve = stream.info if verb == "CREATE" else getattr(stream, verb.lower())
            self._answer(message, serve(question))
            if verb == "UPDATE":
                self.on_update(question)


class _Subscription:
    """Calls its callback with one message after the other, as nats-py does."""

    def __init__(self, connection, subject, callback):
        self.subject = subject
        self.messages = asyncio.Queue()
        self._connection = connection
        self._task = callback and asyncio.ensure_future(self._call(callback))

    async def _call(self, callback):
        while True:
            await callback(await self.messages.get())

    async def next_msg(self, timeout):  # noqa: ASYNC109 - as nats-py has it
        try:
            async with asyncio.timeout(timeout):
                return await self.messages.get()
        except TimeoutError:
            raise NatsTimeoutError from None

    async def unsubscribe(self):
        if self in self._connection.subscriptions:
            self._connection.subscriptions.remove(self)
        if self._task:
            self._task.cancel()


class Connection:
    """Takes the place of ``storage.log.links.NatsConnection``.

    pending: messages that the server has sent, and the process has not read.
    """

    inbox = denied = ""
    denied_optional = discovered_servers = frozenset()
    tcp = last_error = None
    connected_server_version = SimpleNamespace(major=2, minor=12)

    def __init__(self):
        self.process = CURRENT.get()
        self._loop = self.process.loop
        self._server = self.process.machine.nats
        self.max_payload = self._server.payload_max
        self._last_s = Counter()
        self.greeting = {}
        self.is_connected = False
        self.progress = ReadProgress(0, 0)
        self.subscriptions = []
        self.pending = 0

    async def connect(self, _servers, connect_timeout, **_):
        if self._server.state is State.DOWN:
            raise ConnectionRefusedError("the connection is refused")
        self.is_connected = True
        self._server.connections.append(self)
        self.process.on_death.append(self._close)
        await self.flush(connect_timeout)
        self.greeting = {"server_name": "nats", "jetstream": True}

    def _close(self):
        self.is_connected = False
        self._carry("up", self._loop.world, self._server.drop, self)

    async def abort(self):
        self._close()
        for subscription in self.subscriptions[:]:
            await subscription.unsubscribe()

    def new_inbox(self):
        return f"_INBOX.{next(self._server.inboxes)}"

    def listens_to(self, subject):
        return any(_matches(one.subject, subject) for one in self.subscriptions)

    async def subscribe(self, subject, cb=None, **_):
        if not self.is_connected:
            raise ConnectionClosedError
        self.subscriptions.append(_Subscription(self, subject, cb))
        return self.subscriptions[-1]

    async def publish(self, subject, payload=b"", reply="", headers=None):
        self._send(Message(subject, bytes(payload), reply, headers))

    async def request(self, subject, payload, timeout):  # noqa: ASYNC109 - as nats-py has it
        inbox = await self.subscribe(self.new_inbox())
        try:
            await self.publish(subject, payload, inbox.subject)
            return await inbox.next_msg(timeout)
        finally:
            await inbox.unsubscribe()

    async def flush(self, timeout=10):  # noqa: ASYNC109 - as nats-py has it
        pong = self._loop.create_future()
        self._send(pong)
        async with asyncio.timeout(timeout):
            await pong

    # ----------------------------------------------------------------------------------- the way

    def _send(self, item):
        if not self.is_connected:
            raise ConnectionClosedError
        if self.process.machine not in self._server.unreachable:
            self._carry("up", self._loop.world, self._server.receive, self, item)

    def push(self, item):
        """Send from the server. None = it has closed the connection."""
        if item is None or self.process.machine not in self._server.unreachable:
            self.pending += 1
            self._carry("down", self.process.context, self._arrive, item)

    def _carry(self, way, context, arrive, *args):
        network = self._loop.network
        at_s = self._loop.time() + network.delay_s * (0.5 + network.chance.random())
        self._last_s[way] = max(at_s, self._last_s[way])
        self._loop.call_at(self._last_s[way], arrive, *args, context=context.copy())

    def _arrive(self, item):
        self.pending -= 1
        if item is None:
            self.is_connected = False
        elif type(item) is Message:
            self.progress = ReadProgress(self.progress.messages + 1, 0)
            for subscription in self.subscriptions:
                if _matches(subscription.subject, item.subject):
                    subscription.messages.put_nowait(item)
        elif not item.done():
            item.set_result(None)
