"""Helpers for followers: clients that subscribe from a start position in the history."""

from typing import Any

from broker_ext.wire import Properties, Publish, Suback
from broker_ext.wire.properties import Property
from storage.api import Position
from tests.support.mqtt import Broker, Client

REFUSED = 0x83


def asking(*pairs: tuple[bytes, bytes], **more: Any) -> Properties:
    identifier = ((Property.SUBSCRIPTION_IDENTIFIER, more["identifier"]),) if more else ()
    return Properties((*identifier, *((Property.USER_PROPERTY, pair) for pair in pairs)))


def after(position: Position | tuple[str, int], **more: Any) -> Properties:
    generation, offset = (
        position if isinstance(position, tuple) else (position.generation, position.offset)
    )
    return asking(
        (b"resume-generation", generation.encode()),
        (b"resume-position", str(offset).encode()),
        **more,
    )


def last(count: int, **more: Any) -> Properties:
    return asking((b"previous-count", str(count).encode()), **more)


def place(packet: Publish) -> tuple[str, int] | None:
    """Return the generation and offset in a delivery's User Properties, or None."""
    pairs = dict(packet.properties.all(Property.USER_PROPERTY)) if packet.properties else {}
    if b"position" not in pairs:
        return None
    return pairs[b"generation"].decode(), int(pairs[b"position"])


async def reader(broker: Broker, **options: Any) -> Client:
    return await broker.connect(b"r", clean=True, version=5, **options)


async def ask(client: Client, properties: Properties, *filters: Any) -> Suback:
    client.send_subscribe(*filters, properties=properties)
    return await client.next(Suback)


def verdict(suback: Suback) -> tuple[bytes, dict[bytes, bytes]]:
    assert suback.properties is not None
    return suback.properties.get(Property.REASON_STRING), dict(
        suback.properties.all(Property.USER_PROPERTY)
    )
