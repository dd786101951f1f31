"""The requests to NATS JetStream, for the log of a cluster and for the shared log of shards.

Each request uses one connection. The caller chooses the server, and decides whether to retry.
"""

import asyncio
import json
from base64 import b64decode
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final

from nats.aio.client import Client
from nats.aio.msg import Msg
from nats.errors import Error, NoRespondersError

from storage.api.errors import StoreUnavailable
from storage.log.links import NatsConnection

REPLICAS: Final = 3
READ_RECORDS: Final = 256

NO_PEERS: Final = 10005
NO_ROOM: Final = (10028, 10047)
NOT_ENABLED: Final = (10039, 10076)
WRONG_LAST_SEQUENCE: Final = (10071, 10164)
_NO_MESSAGE, _NO_STREAM, _NO_REPLICAS = 10037, 10059, 10074

type Answer = dict[str, Any]
type Ask = Callable[[str, Mapping[str, Any]], Awaitable[Answer]]
"""Calls ``request`` with a subject and a body, on a connection that is already chosen."""


class StreamSubjects:
    """The subjects at which JetStream takes the requests for one stream."""

    def __init__(self, stream: str) -> None:
        self.stream = stream
        self.info = f"$JS.API.STREAM.INFO.{stream}"
        self.get = f"$JS.API.STREAM.MSG.GET.{stream}"
        self.direct = f"$JS.API.DIRECT.GET.{stream}"
        self.create = f"$JS.API.STREAM.CREATE.{stream}"
        self.update = f"$JS.API.STREAM.UPDATE.{stream}"
        self.purge = f"$JS.API.STREAM.PURGE.{stream}"


class NatsRefusal(StoreUnavailable):
    """JetStream has answered with an error.

    number: JetStream's ``err_code``.
    status: the ``code``, which resembles an HTTP status.
    """

    def __init__(self, error: Mapping[str, Any]) -> None:
        self.description = str(error.get("description"))
        super().__init__(f"JetStream: {self.description}")
        self.number = error.get("err_code")
        self.status = error.get("code")


@contextmanager
def unanswered() -> Iterator[None]:
    """Turn the errors of a connection into StoreUnavailable."""
    try:
        yield
    except (Error, OSError) as error:
        reason = "no leader" if isinstance(error, NoRespondersError) else "no answer"
        raise StoreUnavailable(f"JetStream: {reason}") from error


async def publish(
    client: Client,
    subject: str,
    body: bytes,
    reply: str = "",
    headers: dict[str, str] | None = None,
) -> None:
    """Send a message, which may be lost."""
    with suppress(Error, OSError):  # the same as a message that is lost on its way
        await client.publish(subject, body, reply, headers)


async def request(
    client: Client, subject: str, question: Mapping[str, Any], timeout_s: float
) -> Answer:
    """Send a JSON request, and return the reply as ``read_answer`` decodes it."""
    body = json.dumps(question).encode() if question else b""
    with unanswered():
        return read_answer((await client.request(subject, body, timeout_s)).data)


def read_answer(data: bytes) -> Answer:
    """Decode JetStream's reply. Returns {} for a missing record. Raises StoreUnavailable."""
    if not data:  # only a status
        raise StoreUnavailable("JetStream: no leader")
    try:
        answer: Answer = json.loads(data)
    except ValueError as error:
        raise StoreUnavailable("JetStream: no answer") from error
    if "error" in answer:
        if answer["error"].get("err_code") == _NO_MESSAGE:
            return {}
        raise NatsRefusal(answer["error"])
    if "cluster" in answer and not answer["cluster"].get("leader"):
        raise StoreUnavailable("JetStream: no leader")  # the answering server is cut off
    return answer


def record_in(answer: Answer) -> bytes | None:
    """Return the record in a reply to ``StreamSubjects.get``, or None if it is missing."""
    return b64decode(answer["message"].get("data", "")) if answer else None


def number_of(message: Msg) -> int:
    """Return the number of a pushed or directly read record, or 0 for any other message."""
    return int((message.headers or {}).get("Nats-Sequence", 0))


async def find(ask: Ask, subjects: StreamSubjects) -> Answer | None:
    """Return a stream's description, or None if it does not exist. Raises StoreUnavailable."""
    try:
        return await ask(subjects.info, {})
    except NatsRefusal as error:
        if error.number != _NO_STREAM:
            raise
        return None


async def create(ask: Ask, subjects: StreamSubjects, settings: Mapping[str, Any]) -> Answer:
    """Create a file-backed stream, and return its description.

    The stream has REPLICAS replicas, unless NATS is a single server. Raises StoreUnavailable, also
    if another process has just created the stream with different settings.

    settings: the rest of the stream's configuration.
    """
    config = {"name": subjects.stream, "storage": "file", "allow_direct": True, **settings}
    try:
        return await ask(subjects.create, config | {"num_replicas": REPLICAS})
    except NatsRefusal as error:
        if error.number != _NO_REPLICAS:
            raise
    return await ask(subjects.create, config | {"num_replicas": 1})


async def read_directly(
    client: NatsConnection, subjects: StreamSubjects, after: int, bytes_max: int, timeout_s: float
) -> list[bytes]:
    """Fetch consecutive records from any server. A lagging server may return no records.

    The timeout starts again while the connection is busy receiving. NATS sends an abandoned answer
    anyway, so on a slow link a new request would wait behind that answer and time out as well.

    Raises StoreUnavailable if nothing comes in time.
    """
    asked = {"seq": after + 1, "batch": READ_RECORDS, "max_bytes": bytes_max}
    found: list[bytes] = []
    ended = asyncio.Event()

    async def answered(answer: Msg) -> None:
        if number_of(answer) == after + 1 + len(found):
            found.append(answer.data)
        else:  # a status ends the batch; or the log no longer has the next record
            ended.set()

    async def wait_for_end() -> None:
        while not ended.is_set():
            records, before = len(found), client.progress
            try:
                async with asyncio.timeout(timeout_s):
                    await ended.wait()
            except TimeoutError:
                # Complete messages alone prove nothing: heartbeats also arrive on an idle link.
                is_busy = client.progress.partial_bytes and client.progress != before
                if not is_busy and len(found) == records:
                    raise

    with unanswered():
        inbox = await client.subscribe(client.new_inbox(), cb=answered)
        try:
            await client.publish(subjects.direct, json.dumps(asked).encode(), inbox.subject)
            await wait_for_end()
        except TimeoutError:
            if not found:
                raise
        finally:
            with suppress(Error, OSError):  # its connection is gone
                await inbox.unsubscribe()
    return found
