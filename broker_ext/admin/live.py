"""The stream of live messages, for `subscribe` and the dashboard."""

import asyncio
import base64
import codecs
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from broker_ext.admin import responses
from broker_ext.admin.arguments import name_of, read_arguments
from broker_ext.admin.client import PAYLOAD_BYTES_MAX
from broker_ext.admin.errors import OperationRefused
from broker_ext.broker import Broker
from broker_ext.metrics.events import text_of
from broker_ext.routing.watchers import TrafficWatcher, WatchedMessage
from broker_ext.wire import valid_filter
from storage.topics.filters import is_shared

FILTERS_MAX: Final = 100
BATCH_MESSAGES: Final = 200
BATCH_BYTES: Final = 256 << 10
"""The size of a batch, so that encoding one does not hold up the clients."""
PAUSE_S: Final = 0.05
"""The time in which messages gather for the next batch, once the queue is empty."""
HEARTBEAT_S: Final = 2.0
"""After this time an empty batch is sent, by which each end notices that the other has gone."""


class _WatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    filters: list[str]


def requested_filters(body: bytes) -> list[str]:
    """Return the topic filters of a request. Raises OperationRefused."""
    filters: list[str] = read_arguments(_WatchRequest, body)["filters"]
    if not 0 < len(filters) <= FILTERS_MAX:
        raise OperationRefused(400, f"give 1 to {FILTERS_MAX} topic filters")
    for text in filters:
        if is_shared(name := name_of(text)):
            raise OperationRefused(400, "a watcher joins no group: leave out $share/GROUP/")
        if not valid_filter(name):
            raise OperationRefused(400, f"{text[:100]!r} is not a valid topic filter")
    return filters


async def live_batches(
    broker: Broker, filters: Sequence[str]
) -> AsyncGenerator[responses.LiveBatch]:
    """Yield the matching messages, beginning with an empty batch. Close the generator to end."""
    watcher = TrafficWatcher(map(str.encode, filters), PAYLOAD_BYTES_MAX)
    broker.router.add_watcher(watcher)
    try:
        while True:
            skipped, messages = watcher.take(BATCH_MESSAGES, BATCH_BYTES)
            yield {"skipped": skipped, "messages": [_row(broker, one) for one in messages]}
            await asyncio.sleep(0 if watcher.has_messages.is_set() else PAUSE_S)
            with suppress(TimeoutError):
                async with asyncio.timeout(HEARTBEAT_S):
                    await watcher.has_messages.wait()
    finally:
        broker.router.remove_watcher(watcher)


def _row(broker: Broker, message: WatchedMessage) -> responses.LiveMessage:
    row: responses.LiveMessage = {
        "at_ms": broker.timeline.date_of(message.at_ms),
        "topic": text_of(message.topic),
        "origin": text_of(message.origin),
        "qos": message.qos,
        "retain": message.retain,
        "payload_bytes": message.payload_bytes,
        "encoding": "utf-8",
        "payload": "",
    }
    is_whole = len(message.payload) == message.payload_bytes  # a cut may split a character
    try:
        row["payload"], _ = codecs.utf_8_decode(message.payload, "strict", is_whole)
    except UnicodeDecodeError:
        row["encoding"], row["payload"] = "base64", base64.b64encode(message.payload).decode()
    return row
