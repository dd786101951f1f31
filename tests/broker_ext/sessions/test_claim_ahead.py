"""A session claims messages beyond its in-flight window only while its client is fast.

After a crash, all claimed messages count as sent, so they get DUP and no longer expire.
"""

from broker_ext.sessions import claiming
from broker_ext.wire import Properties, Property
from tests.support.mqtt import running

ONE_AT_A_TIME = Properties(((Property.RECEIVE_MAXIMUM, 1),))
PAYLOADS = [b"%d" % number for number in range(200)]


async def test_a_kill_delivers_no_expired_message_that_was_never_sent(disk):
    async with running(disk, expire_in_flight=False) as broker:  # the default would drop all
        device = await broker.subscriber(b"dev", b"t", version=5, properties=ONE_AT_A_TIME)
        publisher = await broker.connect(b"publisher", clean=True, version=5)
        for payload in PAYLOADS[:20]:
            expiry = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 5),))
            publisher.publish(b"t", payload, properties=expiry)
        await publisher.until_ping()
        await device.publishes(1, ack=False)
        await broker.core.committer.drain()
        await broker.crash_and_restart()
        broker.clock.advance(ms=6000)
        await (await broker.connect(b"publisher", clean=True)).deliver(b"t", b"fresh")
        assert await (await broker.connect(b"dev")).payloads(2) == [b"0", b"fresh"]


async def test_claims_beyond_the_window_are_released_when_a_fast_client_stalls(disk, monkeypatch):
    monkeypatch.setattr(claiming, "PERIOD_S", 3600)
    async with running(disk, max_inflight=2) as broker:
        await broker.offline_session(b"dev", b"t")
        await (await broker.connect(b"publisher", clean=True)).deliver(b"t", *PAYLOADS)
        device = await broker.connect(b"dev")
        assert await device.payloads(50) == PAYLOADS[:50]
        sent = await device.publishes(2, ack=False)
        subscriber = broker.session(b"dev").subscriber
        await broker.turns(lambda: subscriber.window.claimed > 20)
        for _ in range(2):
            await broker.core.committer.drain()
            subscriber._pace.close()
            subscriber._pace._period_ended()
        await broker.core.committer.drain()
        assert len(await broker.unsettled(b"dev")) == 2
        await device.cut()
        again = await (await broker.connect(b"dev")).publishes(150)
        assert [one.payload for one in again] == PAYLOADS[50:]
        assert [one.packet_id for one in again if one.dup] == [one.packet_id for one in sent]
