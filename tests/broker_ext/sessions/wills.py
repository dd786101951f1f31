"""Common steps of the tests of wills."""

from typing import Any

from broker_ext.wire import Properties
from broker_ext.wire.properties import Property
from storage.engine import batch as engine
from tests.storage.model.memory import MemoryStore
from tests.support.mqtt import Broker, Client, will


async def wills(broker: Broker) -> list[bytes]:
    """Payloads of the wills in the store, once everything is written."""
    await broker.settled()
    store: Any = broker.store.inner
    if isinstance(store, MemoryStore):
        found = list(store._tables.wills)
    else:
        found = [will.incarnation for will in await store._read(engine.wills)]
    return sorted([(await store.will(incarnation)).message.payload for incarnation in found])


async def delayed(
    broker: Broker, seconds: int = 30, *, client_id: bytes = b"c", **options: Any
) -> Client:
    """Connect an MQTT 5 client with a delayed will. By default, its session never expires."""
    message = will(b"w")._replace(properties=Properties(((Property.WILL_DELAY_INTERVAL, seconds),)))
    return await broker.connect(client_id, version=5, will=message, **options)


def pass_time(broker: Broker, seconds: int) -> None:
    broker.clock.advance(ms=1000 * seconds)
    broker.core.wills.publish_due()
