"""The shared log as a stream of NATS JetStream.

Each shard appends on a subject of its own, and states the number of its last record there. So a
record that is sent twice is stored once, and an earlier process of the shard cannot write. The
stream pushes each record to all shards. Pushes may be lost, so records are also fetched by number.
A full stream refuses new records, and never deletes old ones by itself.
"""

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error

from broker_ext.shards.log.log_disk import LogDisk
from broker_ext.shards.log.subjects import SharedSubjects
from storage.api.errors import StoreUnavailable, StoreUnusable
from storage.log import requests
from storage.log.jetstream import CONNECT_S
from storage.log.links import TICK_S, NatsConnection, NatsLinks
from storage.log.login import Login
from storage.log.servers import QUESTION, check
from storage.log.stream import UnsuitableError, check_version, faults, record_bytes_max
from storage.system.tasks import Tasks

ANSWER_S: Final = 2.0
SETTLE_S: Final = 0.2
"""Much longer than a shard needs to read the stream's configuration and write it back."""
READ_BYTES_MAX: Final = 1 << 20
PUSHED_BYTES_MAX: Final = 16 << 20
"""The buffer for pushed records. Records that do not fit are dropped, and fetched later."""
RESTORE_IT: Final = (
    "stop the broker and restore a backup, or continue with the remaining data: run `backup`, "
    "and then `restore --force` with that backup"
)

_EXPECTED: Final = "Nats-Expected-Last-Subject-Sequence"
_ID: Final = "amqtt-durable-id"
_COUNT: Final = "amqtt-durable-shards"
_GIVEN_UP: Final = "amqtt-durable-given-up"

type Listener = Callable[[Msg], Awaitable[None]]

log = logging.getLogger("amqtt_durable.shards")


class SharedStreamState(NamedTuple):
    """The state of the shared log, as reported by the stream's leader.

    id: a random name, which changes if the stream is created again.
    last: the number of the last record.
    given_up: the shards for which the log keeps no records while they are down.
    first: the number of the oldest remaining record.
    """

    id: str
    last: int
    bytes: int
    bytes_max: int
    given_up: frozenset[int]
    first: int = 0


class SharedStream:
    """One shard's connection to the shared log. The constructor raises StoreUnusable.

    record_bytes_max: the size limit of a record, which ``prepare`` sets.
    disk: the log's disk, which each call of ``state`` measures.
    """

    def __init__(
        self,
        servers: Sequence[str],
        login: Login,
        subjects: SharedSubjects,
        index: int,
        disk: LogDisk,
    ) -> None:
        self.disk = disk
        self.subjects = subjects
        self.record_bytes_max = 0
        self._own_subject = subjects.records_of(index)
        self._listeners: dict[str, Listener] = {}
        self._subscriptions: list[Subscription] = []
        self._client: NatsConnection | None = None
        self._server = ""
        self._inbox = f"_INBOX.{os.urandom(12).hex()}"
        self._tasks = Tasks()
        name = f"amqtt-durable shard {index}"
        self.links = NatsLinks(servers, login, name, self._try_subjects, [QUESTION])

    # ------------------------------------------------------------------------- setting up

    async def _try_subjects(self, client: NatsConnection) -> None:
        """Publish empty messages, so that a missing permission shows up at connect time."""
        subjects = self.subjects
        for subject in (subjects.heartbeat, subjects.info, subjects.get, subjects.direct):
            await client.publish(subject)

    async def prepare(
        self, count: int, bytes_max: int, *, must_sync: bool, may_create: bool
    ) -> SharedStreamState:
        """Wait for NATS without a time limit, and check the stream. Raises StoreUnusable.

        count: the number of shards.
        bytes_max: the size limit of the log.
        must_sync: refuse servers that acknowledge a record before syncing it to disk.
        may_create: create the stream if it is missing.
        """
        loop = asyncio.get_running_loop()
        tell_s, told = loop.time() + CONNECT_S, ""
        while True:
            self.links.check_refusals()
            try:
                config = await self._find(count, bytes_max, may_create=may_create)
                await self._check(config, count, must_sync=must_sync)
                await self.resize(bytes_max)
                return await self.state()
            except UnsuitableError as error:
                raise self.unusable(str(error)) from error
            except StoreUnavailable as error:
                self._raise_if_permanent(error, bytes_max)
                if loop.time() >= tell_s and told != str(error):
                    told = str(error)
                    log.warning("waiting for the shared log: %s", told)
            await asyncio.sleep(TICK_S if told else TICK_S / 5)

    def _raise_if_permanent(self, error: StoreUnavailable, bytes_max: int) -> None:
        number = error.number if isinstance(error, requests.NatsRefusal) else None
        if number in requests.NO_ROOM:
            reason = (
                f"NATS does not have enough storage for {bytes_max} bytes: lower "
                "`shards.log_max_bytes`"
            )
            raise self.unusable(reason) from error
        if number in requests.NOT_ENABLED:
            raise self.unusable("JetStream is not enabled for this account") from error

    async def _find(self, count: int, bytes_max: int, *, may_create: bool) -> dict[str, Any]:
        """Return the configuration of the stream."""
        check_version(self.links.clients()[0])
        subjects = self.subjects
        answer = await requests.find(self._ask, subjects)
        if answer is None and not may_create:
            raise self.unusable(f"it is gone, with messages that this shard may need; {RESTORE_IT}")
        settings = {
            "subjects": [subjects.records],
            "discard": "new",
            "max_bytes": bytes_max,
            "republish": {"src": subjects.records, "dest": subjects.pushed},
            "metadata": {_ID: os.urandom(8).hex(), _COUNT: str(count)},
        }
        answer = answer or await requests.create(self._ask, subjects, settings)
        config: dict[str, Any] = answer["config"]
        return config

    async def _check(self, config: dict[str, Any], count: int, *, must_sync: bool) -> None:
        if reason := "; ".join(self._faults(config, count)):
            raise self.unusable(reason)
        servers = {link.server for link in self.links.all if link.client}
        with requests.unanswered():
            payload_bytes_max = await check(self.links, servers, must_sync=must_sync)
        self.record_bytes_max = record_bytes_max(config, payload_bytes_max)

    def _faults(self, config: dict[str, Any], count: int) -> Iterator[str]:
        """Yield a sentence for each setting with which the stream loses or refuses records."""
        metadata = config.get("metadata", {})
        if _ID not in metadata:
            yield "it was not created by a shard"
        elif metadata.get(_COUNT) != str(count):
            yield f"it is the log of {metadata.get(_COUNT)} shards, not of {count}"
        yield from faults(config, self._own_subject, self.subjects.heartbeat)
        if config.get("discard") != "new" or config.get("max_age"):
            yield "it deletes records that a shard may need: set `discard: new` and no `max_age`"
        if config.get("deny_purge"):
            yield "it has `deny_purge`, so it cannot be trimmed"
        pushes = config.get("republish") or {}
        if pushes.get("dest") != self.subjects.pushed or pushes.get("headers_only"):
            yield f"it does not `republish` its records to {self.subjects.pushed}"

    def unusable(self, reason: str) -> StoreUnusable:
        """Return the error to raise when this log prevents the shard from starting."""
        return StoreUnusable(f"the shared log {self.subjects.stream}", reason)

    # ------------------------------------------------------------------- plain messages

    def listen(self, subject: str, listener: Listener) -> None:
        """Register a listener for a subject. Call this before the first ``follow``."""
        self._listeners[subject] = listener

    def listen_to_answers(self, listener: Listener) -> None:
        """Register a listener for the stream's replies to ``append``."""
        self.listen(self._inbox, listener)

    async def follow(self) -> None:
        """Subscribe through one server, and switch if it falls silent. Called periodically."""
        with suppress(StoreUnavailable, Error, OSError):
            client = self.links.clients(self._server)[0]
            if client is self._client:
                return
            self._client = None
            while self._subscriptions:
                self._tasks.spawn(_unsubscribe(self._subscriptions.pop()))
            for subject, listener in self._listeners.items():
                self._subscriptions.append(
                    await client.subscribe(
                        subject, cb=listener, pending_bytes_limit=PUSHED_BYTES_MAX
                    )
                )
            self._client, self._server = client, client.greeting["server_name"]

    @property
    def is_connected(self) -> bool:
        """Whether this shard listens through some server."""
        return self._client is not None and self._client.is_connected

    def tell(self, subject: str, data: bytes) -> None:
        """Publish a plain NATS message, which is not stored and may be lost."""
        self._publish(subject, data)

    def append(self, record: bytes, after: int, *, wants_answer: bool) -> None:
        """Send a record without waiting. The record may be lost.

        after: the number of this shard's last record, or 0 if the shard has no record.
        wants_answer: ask the stream to reply whether it has stored the record.
        """
        headers, reply = {_EXPECTED: str(after)}, self._inbox if wants_answer else ""
        self._publish(self._own_subject, record, reply, headers)

    def append_for(self, shard: int, record: bytes, after: int) -> None:
        """Like ``append``, in the name of another shard."""
        self._publish(self.subjects.records_of(shard), record, "", {_EXPECTED: str(after)})

    def _publish(
        self, subject: str, data: bytes, reply: str = "", headers: dict[str, str] | None = None
    ) -> None:
        if self._client is not None:
            self._tasks.spawn(requests.publish(self._client, subject, data, reply, headers))

    # ------------------------------------------------------------------------- requests

    async def _ask(self, subject: str, question: Mapping[str, Any]) -> dict[str, Any]:
        """Send a JetStream request, and return the reply. Raises StoreUnavailable."""
        client = self.links.clients(self._server)[0]
        return await requests.request(client, subject, question, ANSWER_S)

    async def state(self) -> SharedStreamState:
        """Fetch the log's state, and measure the log's disk. Raises StoreUnavailable."""
        answer = await self._ask(self.subjects.info, {})
        config, state = answer["config"], answer["state"]
        log_id = config.get("metadata", {}).get(_ID, "")
        self.disk.look(state["bytes"])
        sizes = state["bytes"], config["max_bytes"]
        return SharedStreamState(
            log_id, state["last_seq"], *sizes, _given_up(config), state["first_seq"]
        )

    async def resize(self, bytes_max: int) -> None:
        """Set the log's size limit. Raises StoreUnavailable.

        NATS would delete the oldest records to meet a lower limit. So the limit is lowered only if
        the log fits into half of it, which leaves space for records that arrive meanwhile.
        """
        answer = await self._ask(self.subjects.info, {})
        config, fits = answer["config"], 2 * answer["state"]["bytes"] <= bytes_max
        if config["max_bytes"] < bytes_max or (config["max_bytes"] > bytes_max and fits):
            await self._ask(self.subjects.update, config | {"max_bytes": bytes_max})

    async def mark_given_up(self, shard: int, *, is_given_up: bool) -> None:
        """Set or clear a shard's given-up mark. Raises StoreUnavailable.

        The mark is in the stream's metadata, so this also works while the log is full.
        """
        config = (await self._ask(self.subjects.info, {}))["config"]
        shards = _given_up(config) | {shard} if is_given_up else _given_up(config) - {shard}
        config["metadata"][_GIVEN_UP] = " ".join(map(str, sorted(shards)))
        await self._ask(self.subjects.update, config)

    async def clear_given_up(self, shard: int) -> None:
        """Clear the given-up mark of a shard that has returned. Raises StoreUnavailable.

        NATS replaces the whole configuration unconditionally, so a concurrent update by another
        shard can restore the mark. The request is repeated until the mark stays cleared.
        """
        while shard in (await self.state()).given_up:
            await self.mark_given_up(shard, is_given_up=False)
            await asyncio.sleep(SETTLE_S)

    async def record(self, number: int) -> bytes | None:
        """Fetch a record from the leader, or None if it is missing. Raises StoreUnavailable."""
        return requests.record_in(await self._ask(self.subjects.get, {"seq": number}))

    async def last_of(self, shard: int) -> int:
        """Return the number of a shard's last record, or 0. Raises StoreUnavailable."""
        question = {"last_by_subj": self.subjects.records_of(shard)}
        answer = await self._ask(self.subjects.get, question)
        return int(answer["message"]["seq"]) if answer else 0

    async def next_own(self, after: int) -> tuple[int, bytes] | None:
        """Return this shard's next record with its number, if any. Raises StoreUnavailable."""
        question = {"seq": after + 1, "next_by_subj": self._own_subject}
        answer = await self._ask(self.subjects.get, question)
        record = requests.record_in(answer)
        return None if record is None else (answer["message"]["seq"], record)

    async def read_on(self, after: int) -> list[bytes]:
        """Fetch consecutive records from any server. If the list is empty, ask the leader."""
        try:
            client = self.links.clients(self._server)[0]
            return await requests.read_directly(
                client, self.subjects, after, READ_BYTES_MAX, ANSWER_S / 2
            )
        except StoreUnavailable:
            return []

    async def trim_limit(self, shard: int, below: int) -> int:
        """Lower ``below`` to what the free disk space lets ``trim`` delete in one step.

        Raises StoreUnavailable.
        """
        if below <= self.disk.trim_max:
            return below
        question = {"seq": 1, "next_by_subj": self.subjects.records_of(shard)}
        answer = await self._ask(self.subjects.get, question)
        return min(below, int(answer["message"]["seq"]) + self.disk.trim_max) if answer else below

    async def trim(self, shard: int, below: int) -> None:
        """Delete a shard's records before ``below`` (at least 2). Raises StoreUnavailable."""
        question = {"filter": self.subjects.records_of(shard), "seq": below}
        await self._ask(self.subjects.purge, question)

    async def close(self) -> None:
        """Send what is buffered, and disconnect. Idempotent."""
        await self._tasks.wait(TICK_S)
        await self._tasks.cancel()
        await self.links.close()


def _given_up(config: Mapping[str, Any]) -> frozenset[int]:
    words = config.get("metadata", {}).get(_GIVEN_UP, "").split()
    return frozenset(int(word) for word in words if word.isdecimal())


async def _unsubscribe(subscription: Subscription) -> None:
    with suppress(Error, OSError):  # its connection is gone
        await subscription.unsubscribe()
