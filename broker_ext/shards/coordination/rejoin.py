"""Copies the shared state from another shard, after a shard was restored or given up.

Such a shard cannot rebuild the state from the log, because the records are gone. It asks another
shard for its position and the group memberships (which shards have members of which groups) at that
position, and then for the retained messages, page by page. The pages may be newer than the
position. That is harmless: replaying the log from the position leaves the same retained messages as
on every other shard.
"""

import asyncio
import os
import sys
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from nats.aio.msg import Msg

from broker_ext.routing.retained import RetainedStore
from broker_ext.routing.shared_log import is_local
from broker_ext.shards.log.dates import expiry_ms, logged
from broker_ext.shards.log.records import (
    FIRST,
    LAST,
    QOS_BITS,
    LoggedMessage,
    RecordCodec,
    read_header,
)
from broker_ext.shards.log.states import LogPosition
from broker_ext.shards.log.stream import SharedStream
from broker_ext.shards.messages.group_assignment import Memberships
from storage.api.errors import StoreError, StoreUnavailable

PAGE_MESSAGES: Final = 1000
PAGE_BYTES: Final = 256 << 10
ANSWER_S: Final = 10.0


class _PageRequest(msgspec.Struct):
    """Requests a page. It contains a topic, so it is encoded and encrypted like a record.

    nonce: random bytes that the answer repeats.
    after: the last topic of the previous page, or None for the first page.
    """

    nonce: bytes
    after: bytes | None


class _PageAnswer(msgspec.Struct):
    """A page of retained messages, sorted by topic. An empty page marks the end.

    position: the position of the answering shard, on the first page only.
    memberships: the membership table at that position.
    """

    nonce: bytes
    retained: list[LoggedMessage]
    position: LogPosition | None = None
    memberships: Memberships = msgspec.field(default_factory=dict, name="seats")


_REQUEST: Final = msgspec.msgpack.Decoder(_PageRequest)
_PAGE: Final = msgspec.msgpack.Decoder(_PageAnswer)


class StateExchange:
    """Requests the state of another shard, and answers such requests.

    state: returns this shard's position and memberships, or None if the shard has no position.
    """

    def __init__(
        self,
        stream: SharedStream,
        codec: RecordCodec,
        retained: RetainedStore,
        state: Callable[[], tuple[LogPosition, Memberships] | None],
    ) -> None:
        self._stream = stream
        self._codec = codec
        self._retained = retained
        self._committer = retained.committer
        self._state = state
        self._answers: asyncio.Queue[bytes] | None = None
        stream.listen(stream.subjects.questions_to(codec.shard), self._asked)
        stream.listen(stream.subjects.answers_to(codec.shard), self._answered)

    async def _asked(self, message: Msg) -> None:
        state = self._state()
        try:
            asker = read_header(message.data).shard
            question = self._codec.unpack([message.data], _REQUEST)
        except ValueError, StoreError:  # the requesting shard logs the missing answer
            return
        if state is None:
            return
        answer = _PageAnswer(question.nonce, self._page(question.after))
        if question.after is None:
            answer.position, answer.memberships = state
        for record in self._codec.pack(answer, self._stream.record_bytes_max):
            self._stream.tell(self._stream.subjects.answers_to(asker), record)

    def _page(self, after: bytes | None) -> list[LoggedMessage]:
        page: list[LoggedMessage] = []
        size = 0
        self._retained.end_previews()
        for message in self._retained.after(after or b""):
            if not is_local(message.topic):
                page.append(logged(message, self._committer))
                size += message.size
            if len(page) >= PAGE_MESSAGES or size >= PAGE_BYTES:
                break
        return page

    async def _answered(self, message: Msg) -> None:
        if self._answers is not None:
            self._answers.put_nowait(message.data)

    async def take_from(
        self, shard: int, on_position: Callable[[], Awaitable[None]]
    ) -> tuple[LogPosition, Memberships]:
        """Replace the retained messages with a shard's, and return its position and memberships.

        This lifts the limits for retained messages, so the caller must apply the limits in the
        returned position. Raises StoreUnavailable.

        on_position: is called after the first answer. From then on, the log must keep its records.
        """
        first = answer = await self._ask(shard, None)
        if first.position is None:
            raise StoreUnavailable(f"shard {shard} has no position")
        await on_position()
        retained = self._retained
        retained.messages_max = retained.bytes_max = sys.maxsize
        retained.end_previews()
        outdated = {topic for topic in retained.messages if not is_local(topic)}
        while answer.retained:
            for topic, payload, flags, origin, date_ms, properties in answer.retained:
                outdated.discard(topic)
                old = retained.messages.get(topic)
                # Skip unchanged messages. Storing a message again would make it count as newer than
                # the shard's recovered wills.
                known = old and (old.payload, old.origin, old.properties)
                if known != (payload, origin, properties) or date_ms:
                    expires_ms = expiry_ms(date_ms, self._committer)
                    retained.keep(topic, payload, flags & QOS_BITS, origin, expires_ms, properties)
            await self._committer.barrier(fails_if_full=True)
            answer = await self._ask(shard, answer.retained[-1][0])
            retained.end_previews()
        for topic in outdated:
            retained.keep(topic, b"", 0)
        return first.position, first.memberships

    async def _ask(self, shard: int, after: bytes | None) -> _PageAnswer:
        question = _PageRequest(os.urandom(8), after)
        answers = self._answers = asyncio.Queue()
        (record,) = self._codec.pack(question, 1 << 20)
        self._stream.tell(self._stream.subjects.questions_to(shard), record)
        records: list[bytes] = []
        try:
            async with asyncio.timeout(ANSWER_S):
                while True:
                    record = await answers.get()
                    flags = read_header(record).flags
                    records = [record] if flags & FIRST else [*records, record]
                    if flags & LAST:
                        answer = self._codec.unpack(records, _PAGE)
                        if answer.nonce == question.nonce:
                            return answer
        except (TimeoutError, ValueError, StoreError) as error:
            raise StoreUnavailable(f"shard {shard} gives no usable answer") from error
        finally:
            self._answers = None
