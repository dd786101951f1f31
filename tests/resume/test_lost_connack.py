"""A reset is reported until the client has read a CONNACK, and repeating it loses nothing.

The session's record keeps a notice of the reset, which each CONNACK repeats. MQTT does not
acknowledge CONNACK, so the broker infers from later packets, such as a PUBACK, that the client has
read it.
"""

import asyncio

import pytest

from broker_ext.admin.sessions import session, sessions
from broker_ext.history.missing_sessions import LASTS_MS
from broker_ext.sessions.connack import REPORTS_MAX
from broker_ext.wire import (
    Connack,
    Properties,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Suback,
    Subscribe,
    SubscribeFilter,
)
from broker_ext.wire.properties import Property
from storage.api.expired_notices import EXPIRED_NOTICES
from tests.broker_ext.shards.stores import command
from tests.storage.harness import BACKENDS, scratch
from tests.support.mqtt import running


@pytest.fixture(params=["memory", "sqlite"])
async def broker(request):
    """A broker on which the session of the client "c" was deleted."""
    with scratch() as path:
        async with running(BACKENDS[request.param](path)) as broker:
            await broker.offline_session(b"c", b"cmd")
            assert await broker.core.forget(b"c")
            yield broker


def notice(connack):
    return dict(connack.properties.all(Property.USER_PROPERTY)).get(b"resume")


async def publish(broker, *payloads, qos=1):
    await (await broker.connect(clean=True)).deliver(b"cmd", *payloads, qos=qos)


async def is_present(broker):
    return (await broker.connect(b"c")).connack.session_present


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("qos", [1, 2])
async def test_a_reset_is_repeated_with_its_queue_until_a_message_is_acknowledged(
    broker, version, qos
):
    deaf = await broker.dial()
    deaf.reads(version)
    subscribe = Subscribe(1, (SubscribeFilter(b"cmd", qos),))
    deaf.send(deaf.connect_packet(b"c", version=version), subscribe)
    await deaf.next(Connack)
    await deaf.next(Suback)
    await deaf.cut()
    await publish(broker, b"1", b"2", qos=qos)
    assert [row["client_id"] for row in (await sessions(broker.core))["sessions"]].count("c") == 1
    for restart in (broker.restart, broker.crash_and_restart):
        await restart()
        client = await broker.connect(b"c", version=version)
        assert client.connack.session_present == (version == 5)
        assert version == 4 or notice(client.connack) == b"410 deleted"
        await client.publishes(2, ack=False)
    client = await broker.connect(b"c", version=version)
    assert client.connack.session_present == (version == 5)
    assert await client.payloads(2) == [b"1", b"2"]
    await client.disconnect()
    await broker.restart()
    client = await broker.connect(b"c", version=version)
    assert client.connack.session_present
    assert version == 4 or notice(client.connack) is None


async def test_packets_that_need_no_connack_do_not_end_the_reset_notice(broker):
    for earlier in range(REPORTS_MAX):
        client = await broker.connect(b"c", version=5)
        assert client.connack.session_present == bool(earlier)
        assert notice(client.connack) == b"410 deleted"
        await client.subscribe(b"cmd")
        await client.deliver(b"state", b"online")
        client.send(Puback(7), Pubrel(8))  # packet ids of the deleted session
        await client.next(Pubcomp)
        await client.quiet()
        await client.disconnect()


@pytest.mark.parametrize(
    ("keep_alive", "after_s", "is_read"),
    [(60, 119, False), (60, 120, True), (1, 29, False), (0, 119, False), (0, 120, True)],
)
async def test_staying_connected_long_enough_ends_the_reset_notice(
    broker, keep_alive, after_s, is_read
):
    """The time is twice the Keep Alive, but at least 30 s. Without a Keep Alive, it is 120 s."""
    client = await broker.connect(b"c", keep_alive=keep_alive)
    await client.subscribe((b"cmd", 0))
    broker.clock.advance(ms=after_s * 1000)
    await client.quiet()
    await client.cut()
    assert await is_present(broker) == is_read


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_client_that_only_publishes_is_not_told_for_ever(broker, qos):
    for _ in range(REPORTS_MAX):
        client = await broker.connect(b"c")
        assert not client.connack.session_present
        await client.deliver(b"state", b"1", qos=qos)
        await client.disconnect()
    await broker.restart()
    assert await is_present(broker)


@pytest.mark.parametrize("publishes", [False, True])
async def test_a_sleeping_sensor_is_told_on_three_connections_that_it_uses(broker, publishes):
    for wake in range(3):
        await (await broker.connect(b"c")).cut()
        client = await broker.connect(b"c")
        assert not client.connack.session_present
        if publishes and wake:
            await client.deliver(b"state", b"1")
        else:
            await client.subscribe(b"cmd")
        await client.disconnect()
    assert await is_present(broker)


async def test_an_acknowledgement_that_was_sent_before_the_connack_proves_nothing(broker):
    client = await broker.subscriber(b"c", b"cmd")
    await publish(broker, b"1")
    (command,) = await client.publishes(1, ack=False)
    deaf = await broker.dial()
    deaf.send(deaf.connect_packet(b"c"), Puback(command.packet_id))
    await deaf.until_ping()
    assert not await is_present(broker)


async def test_an_old_acknowledgement_with_the_packet_id_of_an_unsent_message_proves_nothing(
    broker,
):
    client = await broker.subscriber(b"c", b"cmd")
    publisher = await broker.connect(clean=True)
    gate = broker.store.hang_submit()
    publisher.publish(b"cmd")
    inflights = broker.session(b"c").subscriber.window.inflights
    await broker.turns(lambda: inflights)
    client.send(Puback(*inflights))
    await client.quiet()
    gate.release()
    assert not await is_present(broker)


async def unfinished_qos2(broker):
    """Leave packet id 1 in the new session. Returns its next connection, and a subscriber."""
    reader = await broker.subscriber(b"reader", b"state")
    client = await broker.connect(b"c")
    client.publish(b"state", b"first", 2, packet_id=1)
    await client.next(Pubrec)
    await client.cut()
    assert await reader.payloads(1) == [b"first"]
    client = await broker.connect(b"c")
    assert not client.connack.session_present
    return client, reader


@pytest.mark.promise("P5")
@pytest.mark.parametrize("is_repetition", [False, True])
async def test_dup_distinguishes_a_qos2_retransmission_from_a_reused_packet_id(
    broker, is_repetition
):
    client, reader = await unfinished_qos2(broker)
    client.publish(b"state", b"second", 2, packet_id=1, dup=is_repetition)
    await client.next(Pubrec)
    client.send(Pubrel(1))
    await client.next(Pubcomp)
    await client.deliver(b"state", b"last")
    expected = [b"last"] if is_repetition else [b"second", b"last"]
    assert await reader.payloads(len(expected)) == expected
    await client.cut()
    assert await is_present(broker)


@pytest.mark.promise("P5")
async def test_inbound_qos2_packet_ids_are_forgotten_once_the_client_has_read_the_reset(broker):
    client, reader = await unfinished_qos2(broker)
    await client.subscribe(b"cmd")
    await publish(broker, b"1")
    client.send(Puback((await client.next(Publish)).packet_id))
    await client.disconnect()
    client = await broker.connect(b"c")
    assert client.connack.session_present
    client.publish(b"state", b"second", 2, packet_id=1, dup=True)
    assert await reader.payloads(1) == [b"second"]


async def let_notices_expire(broker):
    broker.clock.advance(ms=366 * 86_400_000)
    await broker.core._expire()
    await broker.core.committer.drain()


@pytest.mark.parametrize("crashes", [False, True])
async def test_a_notice_that_outlives_its_record_is_repeated(broker, crashes):
    await let_notices_expire(broker)
    if crashes:
        await broker.crash_and_restart()
    assert await broker.store.inner.snapshot(b"c") is None
    for _ in range(2):
        client = await broker.connect(b"c", version=5)
        assert (client.connack.session_present, notice(client.connack)) == (False, b"410 expired")
        await client.cut()


async def test_a_kill_right_after_the_expiry_of_a_notice_does_not_hide_the_reset(broker):
    broker.clock.advance(ms=366 * 86_400_000)
    await broker.core._expire()
    broker.core.committer.close()
    await broker.crash_and_restart()
    assert [await is_present(broker) for _ in range(2)] == [False, False]


async def test_a_connect_during_the_expiry_of_its_notice_does_not_hide_the_reset(broker):
    broker.clock.advance(ms=366 * 86_400_000)
    gate = broker.store.hang_submit()
    expiring = asyncio.create_task(broker.core._expire())
    first = asyncio.create_task(is_present(broker))
    await broker.turns(lambda: broker.core.registry.acquiring)
    gate.release()
    await expiring
    assert [await first, await is_present(broker)] == [False, False]


async def test_a_lost_connack_and_a_long_sleep_do_not_hide_the_reset(broker):
    await (await broker.connect(b"c", version=5, expiry=60)).cut()
    broker.clock.advance(ms=60_000)
    await broker.core._expire()
    await broker.restart()
    assert [await is_present(broker) for _ in range(2)] == [False, False]


async def test_only_the_newest_expired_notices_are_stored_until_their_clients_return(
    broker, monkeypatch
):
    monkeypatch.setattr("broker_ext.history.missing_sessions.EXPIRED_NOTICES_MAX", 2)
    await broker.restart()
    names = [b"z", b"y", b"x", b"w" * 1000]
    for name in names:
        await broker.offline_session(name, b"cmd")
        assert await broker.core.forget(name)
        await let_notices_expire(broker)
        await broker.restart()
    notices = [notice((await broker.connect(name, version=5)).connack) for name in names]
    assert notices == [None, None, b"410 expired", b"410 expired"]
    await broker.restart()
    assert EXPIRED_NOTICES.among(broker.core.opened.states) == []


async def test_a_session_that_expires_with_an_unread_reset_leaves_a_notice(broker):
    await (await broker.subscriber(b"c", b"cmd", version=5, expiry=60)).cut()
    broker.clock.advance(ms=60_000)
    await broker.core._expire()
    assert broker.core.metrics.expired == 1
    await broker.restart()
    client = await broker.connect(b"c", version=5)
    assert not client.connack.session_present
    assert notice(client.connack).startswith(b"410 ")


@pytest.mark.parametrize("way", ["command", "copied back"])
async def test_a_session_missing_from_a_backup_is_reported_absent_until_a_connack_is_read(
    tmp_path, way
):
    data = tmp_path / "sqlite"
    async with running(BACKENDS["sqlite"](tmp_path)) as broker:
        await broker.stop()
        broker.backend.back_up()
        await command("backup", tmp_path / "backup", "--data", data)
        await broker.start()
        await broker.offline_session(b"c", b"cmd")
        assert await is_present(broker)
        await broker.stop()
        if way == "command":
            await command("restore", tmp_path / "backup", "--data", data, "--force")
        else:
            broker.backend.restore()
        for start in (broker.start, broker.crash_and_restart):
            await start()
            client = await broker.subscriber(b"c", b"cmd", version=5)
            assert (client.connack.session_present, notice(client.connack)) == (False, None)
        assert not (await session(broker.core, client_id="c"))["now"]["session_present"]
        await publish(broker, b"m")
        assert await client.payloads(1) == [b"m"]
        await client.disconnect()
        assert await is_present(broker)
        broker.clock.advance(ms=LASTS_MS)
        await broker.offline_session(b"later", b"cmd")
        assert (await broker.connect(b"later")).connack.session_present


async def test_an_unchecked_resume_ends_with_an_acknowledgement_in_a_long_backlog(tmp_path):
    payloads = [b"%d" % number for number in range(20)]
    one_at_a_time = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    async with running(BACKENDS["sqlite"](tmp_path)) as broker:
        await broker.offline_session(b"c", b"cmd")
        await publish(broker, *payloads)
        await broker.stop()
        broker.backend.back_up()
        broker.backend.restore()
        await broker.start()
        client = await broker.connect(b"c", version=5, properties=one_at_a_time)
        assert notice(client.connack) == b"409 generation-changed"
        await client.publishes(1)
        await client.publishes(1, ack=False)
        await client.disconnect()
        await broker.crash_and_restart()
        client = await broker.connect(b"c", version=5)
        assert (client.connack.session_present, notice(client.connack)) == (True, None)
        assert await client.payloads(19) == payloads[1:]
