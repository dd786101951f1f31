"""``plugin.publish``: the admin API's publish, with the arguments and exceptions of Python."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.publish import EXPIRY_S_MAX, encode_message_properties, publish_message
from broker_ext.broker import Broker
from storage.api.errors import StoreUnavailable


async def publish(
    broker: Broker,
    topic: str,
    payload: bytes | str,
    *,
    qos: int,
    retain: bool,
    expiry: float | None,
    content_type: str | None,
    response_topic: str | None,
    correlation_data: bytes | None,
    user_properties: Mapping[str, str] | Iterable[tuple[str, str]],
) -> None:
    """Implement ``DurableSessionPlugin.publish``."""
    if not isinstance(topic, str):
        raise TypeError(f"topic must be str, not {type(topic).__name__}")
    if not isinstance(qos, int) or qos not in {0, 1, 2}:
        raise ValueError(f"qos must be 0, 1 or 2, not {qos!r}")
    if expiry is not None and not 0 < expiry <= EXPIRY_S_MAX:
        raise ValueError(f"expiry must be above 0 and at most {EXPIRY_S_MAX} seconds, or None")
    if isinstance(user_properties, Mapping):
        user_properties = user_properties.items()
    pairs = tuple(user_properties)
    if not all(isinstance(text, str) for pair in pairs for text in pair):
        raise TypeError("the names and values of user_properties must be str")
    content = _bytes(payload, "payload")
    correlation = _bytes(correlation_data or b"", "correlation_data")
    try:
        properties = encode_message_properties(
            content_type or "", response_topic or "", correlation, pairs
        )
        storing = publish_message(
            broker, topic, content, qos, retain=retain, expiry_s=expiry or 0, properties=properties
        )
        await broker.waiting_calls.wait(storing)
    except OperationRefused as refusal:
        if refusal.code == StoreUnavailable.code:
            raise StoreUnavailable(str(refusal)) from None
        raise ValueError(str(refusal)) from None
    await asyncio.sleep(0)  # a loop of messages that need no commit must not stall the broker


def _bytes(value: object, argument: str) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise TypeError(f"{argument} must be bytes or str, not {type(value).__name__}")
