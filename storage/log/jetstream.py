"""The log as a stream of NATS JetStream, replicated on three servers.

Appends state the sequence number that they follow (``Nats-Expected-Last-Sequence``), and are
acknowledged by a majority. There is no consumer: records are fetched by their numbers, so nothing
has to be recreated when a server dies. Heartbeats are plain messages, sent through every server.

The stream has no ``max_age``. Replicas commit without fsync, so after a power cut the log may be
the only place that has the last commits, however long the outage lasts. The owner trims it instead.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import NoRespondersError

from storage.api.errors import StoreUnavailable, StoreUnusable
from storage.log import requests
from storage.log.api import LogEnds
from storage.log.links import TICK_S, NatsConnection, NatsLinks
from storage.log.login import Login
from storage.log.requests import REPLICAS, NatsRefusal, publish, record_in, unanswered
from storage.log.servers import QUESTION, check
from storage.log.stream import (
    RECORD_BYTES_MAX,
    UnsuitableError,
    check_version,
    faults,
    record_bytes_max,
)
from storage.system.tasks import abandon
from storage.system.timeline import utc

LOG_BYTES_MAX: Final = 10 << 30

ANSWER_S: Final = 1.0
SLOWEST_BYTES_PER_S: Final = 64 << 10
"""A request has ANSWER_S plus the time that its bytes take at this rate, before it is repeated."""
ANSWER_S_MAX: Final = 30.0
INFO_TICKS: Final = 5
CONNECT_S: Final = 5.0
"""How long a node tries to connect before it logs that it is waiting for NATS."""

LEADER_READ_RECORDS: Final = 32
DIRECT_S: Final = 0.4
LEADER_READS_S: Final = 5.0
"""How long to read from the leader, after a direct get was unanswered for DIRECT_S.

A direct get is cheaper, but NATS may route it to an unresponsive server.
"""

_EXPECTED: Final = "Nats-Expected-Last-Sequence"
_NOTE: Final = "amqtt-durable"

log = logging.getLogger("amqtt_durable.cluster")


async def connect(
    servers: Sequence[str],
    cell: int | str = 0,
    *,
    node: str = "",
    must_sync: bool = True,
    bytes_max: int | None = None,
    **login: Any,
) -> JetStream:
    """Connect to a NATS cluster, however long that takes.

    servers: the URLs of the NATS servers.
    cell: the name of the log.
    node: the name of this node, which NATS shows for its connections.
    must_sync: refuse servers that say that they acknowledge a message before their disk has it.
    bytes_max: the size of the log. None keeps the size, or gives a new log LOG_BYTES_MAX.
    login: the fields of ``Login``.

    Raises StoreUnusable if NATS refuses, or the stream is unsuitable.
    """
    found = JetStream(servers, Login(**login), node, Subjects(str(cell)), bytes_max)
    loop = asyncio.get_running_loop()
    tell_s, told = loop.time() + CONNECT_S, ""
    try:
        while True:
            found.links.check_refusals()
            try:
                await found.prepare(must_sync=must_sync)
            except StoreUnavailable as error:
                if loop.time() >= tell_s and told != str(error):
                    where = ", ".join(link.where for link in found.links.all)
                    log.warning("waiting for NATS at %s: %s", where, error)
                    told = str(error)
                await asyncio.sleep(TICK_S if told else TICK_S / 5)
            else:
                return found
    except BaseException:
        await found.close()
        raise


class Subjects(requests.StreamSubjects):
    """The stream of a log, and every subject that a node uses."""

    def __init__(self, name: str) -> None:
        super().__init__(f"CELL-{name}")
        self.log, self.heartbeat = f"cell.{name}.log", f"cell.{name}.beat"
        self.optional = [self.update, self.purge, QUESTION]
        needed = [self.log, self.heartbeat, self.info, self.get, self.direct, self.create]
        self.published = needed + self.optional
        self.subscribed = [self.heartbeat, "_INBOX.>"]


class LogServer(NamedTuple):
    """A NATS server that has the log.

    state: "leader", "current", "behind", or "away" if the server is offline.
    """

    name: str
    state: str


class JetStream:
    """Implements ``storage.log.api.Log``. Create instances with ``connect``.

    note: the text that an owner stored with ``configure``, as of the last ``ends``.
    """

    def __init__(
        self,
        servers: Sequence[str],
        login: Login,
        node: str,
        subjects: Subjects,
        bytes_max: int | None,
    ) -> None:
        self.record_bytes_max = 0
        self.note = ""
        self._subjects = subjects
        self._bytes_max = bytes_max
        self._loop = asyncio.get_running_loop()
        self._heard: Callable[[bytes], None] = lambda _: None
        self._leader: str | None = None
        """The server that leads the stream, or None if the leader must be looked up."""
        self._appends = count()
        self._awaited: dict[str, Future[bytes]] = {}
        """The reply that the commit thread is waiting for, by reply subject."""
        self._direct_from_s = 0.0
        self._leader_reads = 1
        self._reported_faults = ""
        name = f"amqtt-durable {node}".strip()
        self.links = NatsLinks(servers, login, name, self._subscribe, subjects.optional)

    # ------------------------------------------------------------------------- setting up

    async def _subscribe(self, client: NatsConnection) -> None:
        """Subscribe on a new connection to heartbeats and acknowledgements.

        Also tries the needed subjects, so that a missing permission shows up before a failover.
        """

        async def told(message: Msg) -> None:
            if message.data:
                self._heard(message.data)

        async def acknowledged(message: Msg) -> None:
            answer = self._awaited.pop(message.subject, None)
            if answer is not None and not answer.done():
                answer.set_result(message.data)

        subjects = self._subjects
        await client.subscribe(subjects.heartbeat, cb=told)
        client.inbox = client.new_inbox()
        await client.subscribe(f"{client.inbox}.*", cb=acknowledged)
        for subject in (subjects.heartbeat, subjects.info, subjects.get, subjects.direct):
            await client.publish(subject)
        await client.publish(subjects.log, headers={_EXPECTED: str(1 << 59)})  # never stored

    async def prepare(self, *, must_sync: bool) -> None:
        """Find or create the stream, and check its settings and the servers.

        Raises StoreUnavailable, StoreUnusable.
        """
        client = self.links.clients()[0]
        try:
            check_version(client)
            stream = await self._find_or_create(client)
            with unanswered():
                expected = self._servers_up(stream.get("cluster", {}))
                payload_bytes_max = await check(self.links, expected, must_sync=must_sync)
            config = (await self._info())["config"]
            if reason := self._faults(config):
                raise self._unusable(reason)
            self.record_bytes_max = record_bytes_max(config, payload_bytes_max)
        except UnsuitableError as error:
            raise self._unusable(str(error)) from error
        except StoreUnavailable as error:
            if reason := self._permanent_cause(error, client):
                raise self._unusable(reason) from error
            raise
        if (replicas := config.get("num_replicas") or 1) < REPLICAS:
            log.warning(
                "stream %s has num_replicas %d: what is acknowledged is lost with that disk;"
                " a NATS cluster of three servers can have three",
                self._subjects.stream,
                replicas,
            )

    def _faults(self, config: dict[str, Any]) -> str:
        """Return why the stream is unsuitable, or "" if it is not."""
        return "; ".join(faults(config, self._subjects.log, self._subjects.heartbeat))

    def _servers_up(self, cluster: Mapping[str, Any]) -> set[str]:
        """Return the names of the connected servers, and of the stream's online servers."""
        names: list[str | None] = [link.server for link in self.links.all if link.client]
        if replicas := cluster.get("replicas"):
            names.append(cluster.get("leader"))
            names += [one["name"] for one in replicas if not one.get("offline")]
        return {name for name in names if name}

    async def _find_or_create(self, client: Client) -> requests.Answer:
        ask, subjects = partial(requests.request, client, timeout_s=ANSWER_S), self._subjects
        size = self._bytes_max or LOG_BYTES_MAX
        settings = {"subjects": [subjects.log], "discard": "old", "max_bytes": size}
        return await requests.find(ask, subjects) or await requests.create(ask, subjects, settings)

    def _permanent_cause(self, error: StoreUnavailable, client: NatsConnection) -> str:
        """Return why an error is permanent, or "" if the servers may just be starting."""
        is_disabled = "JetStream is not enabled on the server, or for this account"
        if not isinstance(error, NatsRefusal):
            if client.denied:
                return f"NATS refuses this node: {client.denied}"
            is_unheard = isinstance(error.__cause__, NoRespondersError)
            return is_disabled if is_unheard and not client.greeting.get("jetstream") else ""
        if error.number in requests.NOT_ENABLED:
            return is_disabled
        if "insufficient storage" in error.description:
            size = self._bytes_max or LOG_BYTES_MAX
            return (
                f"NATS does not have enough storage for a log of {size} bytes: lower "
                "`cluster.log_max_bytes`"
            )
        if error.status in (None, 503) or error.number == requests.NO_PEERS:
            return ""
        return f"JetStream says: {error.description}"

    def _unusable(self, reason: str) -> StoreUnusable:
        return StoreUnusable(f"stream {self._subjects.stream}", reason)

    async def configure(self, note: str) -> None:
        """Set the stream's size, turn off its expiry, and store a note for the next owner.

        Only the owner calls this. Raises StoreUnavailable.
        """
        config = (await self._info())["config"]
        reason = self._faults(config)
        if reason and reason != self._reported_faults:
            stream = self._subjects.stream
            log.error("stream %s was edited, and no node can start with it: %s", stream, reason)
        self._reported_faults = reason
        wanted = config | {
            "max_age": 0,
            "max_bytes": self._bytes_max or config["max_bytes"],
            "metadata": config.get("metadata", {}) | {_NOTE: note},
        }
        if wanted != config:
            await self._ask(self._subjects.update, wanted)

    async def trim(self, below: int, before_ms: int) -> None:
        """Delete the records below a number that are older than a time. Raises StoreUnavailable."""
        since = utc(max(before_ms, 0)).isoformat()
        if young := await self._ask(self._subjects.get, {"start_time": since}):
            below = min(below, young["message"]["seq"])
        if below > (await self.ends()).first:
            await self._ask(self._subjects.purge, {"seq": below})

    # --------------------------------------------------------------- reaching the leader

    async def _info(self) -> dict[str, Any]:
        """Fetch the leader's description of the stream. Raises StoreUnavailable.

        The request is repeated each tick through another server, to find a new leader quickly.
        """
        failure = StoreUnavailable("JetStream: no answer")
        answer: asyncio.Future[dict[str, Any]] = self._loop.create_future()

        async def ask(client: Client) -> None:
            nonlocal failure
            try:
                found = await _request(client, self._subjects.info, {})
            except StoreUnavailable as error:
                failure = error
                return
            if not answer.done():
                answer.set_result(found)

        asking: list[asyncio.Task[None]] = []
        try:
            for tick in range(INFO_TICKS):
                clients = self.links.clients(self._leader or "")
                asking.append(asyncio.ensure_future(ask(clients[tick % len(clients)])))
                await asyncio.wait([answer], timeout=TICK_S)
                if answer.done():
                    found = answer.result()
                    self._leader = found.get("cluster", {}).get("leader", "")
                    self.note = found["config"].get("metadata", {}).get(_NOTE, "")
                    return found
        finally:
            abandon(*asking)
        raise failure

    async def _at_leader[T](self, work: Callable[[Client], Coroutine[Any, Any, T]], size: int) -> T:
        """Run requests that transfer about ``size`` bytes, preferably on the leader's link.

        Raises StoreUnavailable.
        """
        client = self.links.clients(self._leader or "")[0]
        return await self._while_leading(work(client), client, self._leader, size)

    async def _while_leading[T](
        self, work: Awaitable[T] | Future[T], client: Client, leader: str | None, size: int
    ) -> T:
        """Wait for an answer, with a timeout that grows with ``size``.

        Raises StoreUnavailable at the timeout, or once the leader changes or the connection closes.
        """

        async def deposed() -> None:
            while client.is_connected and self._leader == leader:
                await asyncio.sleep(TICK_S)
                with suppress(StoreUnavailable):
                    await self._info()

        answer = (
            asyncio.wrap_future(work) if isinstance(work, Future) else asyncio.ensure_future(work)
        )
        tasks: list[asyncio.Future[Any]] = [answer, asyncio.ensure_future(deposed())]
        try:
            limit_s = ANSWER_S + size / SLOWEST_BYTES_PER_S
            await asyncio.wait(tasks, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
            if not answer.done() or answer.exception():
                self._leader = None
            if not answer.done():
                raise StoreUnavailable("JetStream: no answer")
            return answer.result()
        finally:
            abandon(*tasks)

    async def _ask(self, subject: str, question: dict[str, Any], size: int = 0) -> dict[str, Any]:
        if self._leader is None:
            await self._info()
        return await self._at_leader(lambda client: _request(client, subject, question), size)

    def _wait_for[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Block the commit thread while the loop runs ``work``. Raises StoreUnavailable."""
        with unanswered():
            return asyncio.run_coroutine_threadsafe(work, self._loop).result(ANSWER_S_MAX)

    # ---------------------------------------------------------------------------- records

    def append(self, before: int, record: bytes) -> bool:
        """Append a record, and pass the reply directly to the commit thread.

        Every commit waits here. nats-py's ``request`` would add several turns of a busy event loop.
        """
        leader = self._leader
        answer: Future[bytes] = Future()
        try:
            client = self.links.clients(leader or "")[0]
            reply = f"{client.inbox}.{next(self._appends)}"
            self._awaited = {reply: answer}
            sending = publish(client, self._subjects.log, record, reply, {_EXPECTED: str(before)})
            self._loop.call_soon_threadsafe(self._loop.create_task, sending)
            try:
                said = answer.result(TICK_S)
            except TimeoutError:
                said = self._wait_for(self._while_leading(answer, client, leader, len(record)))
            return requests.read_answer(said).get("seq") == before + 1
        except StoreUnavailable:
            self._leader = None
            return False

    def look(self, number: int) -> bytes | None:
        return self._wait_for(self.entry(number))

    async def entry(self, number: int) -> bytes | None:
        return record_in(await self._ask(self._subjects.get, {"seq": number}, RECORD_BYTES_MAX))

    async def ends(self) -> LogEnds:
        state = (await self._info())["state"]
        last = state["last_seq"]
        return LogEnds(state["first_seq"] or last + 1, last)

    async def members(self) -> list[LogServer]:
        """Return the servers that store the log. Raises StoreUnavailable."""
        found = (await self._info()).get("cluster", {})
        members = [LogServer(found.get("leader", ""), "leader")]
        for one in found.get("replicas") or []:
            state = "current" if one.get("current") else "behind"
            members.append(LogServer(one["name"], "away" if one.get("offline") else state))
        return members

    async def read_on(self, after: int) -> list[bytes]:
        if self._loop.time() >= self._direct_from_s:
            try:
                client = self.links.clients()[0]
                return await requests.read_directly(
                    client, self._subjects, after, RECORD_BYTES_MAX, DIRECT_S
                )
            except StoreUnavailable:
                self._direct_from_s = self._loop.time() + LEADER_READS_S
        return await self._read_from_leader(after)

    async def _read_from_leader(self, after: int) -> list[bytes]:
        """Fetch records from the leader, with one request each, concurrently if they are small."""
        last = min((await self.ends()).last, after + self._leader_reads)

        async def fetch(client: Client) -> list[dict[str, Any]]:
            get, numbers = self._subjects.get, range(after + 1, last + 1)
            return await asyncio.gather(*(_request(client, get, {"seq": n}) for n in numbers))

        self._leader_reads = 1  # after a failure, fetch only one record
        found: list[bytes] = []
        for answer in await self._at_leader(fetch, RECORD_BYTES_MAX):
            if (record := record_in(answer)) is None:
                break
            found.append(record)
        fitting = RECORD_BYTES_MAX // max([1, *map(len, found)])
        self._leader_reads = max(min(fitting, 4 * len(found) or 4, LEADER_READ_RECORDS), 1)
        return found

    # ------------------------------------------------------------------------- heartbeats

    async def heartbeat(self, heartbeat: bytes) -> None:
        for client in self.links.clients():
            await publish(client, self._subjects.heartbeat, heartbeat)

    async def listen(self, heard: Callable[[bytes], None]) -> None:
        self._heard = heard

    async def close(self) -> None:
        await self.links.close()


async def _request(client: Client, subject: str, question: Mapping[str, Any]) -> requests.Answer:
    """Send a request with the longest timeout, because callers apply shorter timeouts.

    Raises StoreUnavailable.
    """
    return await requests.request(client, subject, question, ANSWER_S_MAX)
