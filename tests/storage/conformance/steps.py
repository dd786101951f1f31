"""Common steps of the conformance tests."""

from storage.api import LATEST, Advance, Claim, Delivery, Detach, Prune
from tests.storage.harness import NOW_MS, A, Database, message


def latest(topic, payload=b"x"):
    """Return a message that the next message on its topic supersedes (``keep: latest``)."""
    return message(topic, payload)._replace(flags=LATEST)


async def compact(db, now_ms=NOW_MS, *, cleans=True):
    """Compact fully, and return the numbers of expired and superseded messages deleted."""
    op = Prune(0, NOW_MS + 1 if cleans else 0, 100, now_ms=now_ms)
    outcomes = [await db.do(op)]
    while outcomes[-1].more:
        outcomes.append(await db.do(op))
    return sum(one.expired for one in outcomes), sum(one.superseded for one in outcomes)


async def offsets(db):
    return [entry.offset for entry in await db.history()]


async def offline_session(db, client_id, *filters):
    consumer = await db.subscriber(client_id, *filters)
    await db.do(Detach(consumer.id, A, NOW_MS, qos0_after=consumer.cursor))
    return consumer


async def someone(db: Database, incarnation: bytes = A) -> int:
    """Create a consumer with a subscription, a claim, a retained copy and a received packet id."""
    consumer = await db.subscriber(b"dev", b"t", incarnation=incarnation)
    await db.append(message(), message(), message())
    op = Advance(
        consumer.id,
        incarnation,
        cursor=2,
        claims=[Claim(1, (Delivery(1, 1, 1), Delivery(1, 2, 1, 0x80)))],
        held=[(1, message(b"r"))],
        received=[1],
    )
    assert await db.do(op) is None
    return consumer.id
