"""Wills: publication, recovery after a crash, Will Delay Interval, store failures and limits.

A will belongs to one connection, and only the end of that connection publishes or deletes it (P9).
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from broker_ext.sessions import connect as registry
from broker_ext.sessions.session import Session
from broker_ext.wire import Connack, Properties, Puback
from broker_ext.wire.properties import Property
from storage.api import StoreWill, Will
from storage.api.errors import StoreFull, StoreUnavailable
from tests.broker_ext.sessions.wills import delayed, pass_time, wills
from tests.support.mqtt import Broker, Client, running, will


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.promise("P9")
async def test_a_will_is_stored_before_connack(
    broker: Broker, clean: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit, gates = broker.store.submit, []

    def hang_at_the_will(batch, done):
        if any(isinstance(op, StoreWill) for op in batch.ops):
            gates.append(broker.store.hang_submit())
        submit(batch, done)

    monkeypatch.setattr(broker.store, "submit", hang_at_the_will)
    client = await broker.dial()
    client.send(client.connect_packet(b"c", clean=clean, will=will(b"w")))
    await broker.turns(lambda: gates)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(client.any(), 0.1)
    gates[0].release()
    await client.next(Connack)
    assert await wills(broker) == [b"gone"]


async def _cut(client: Client) -> None:
    await client.cut()


async def _malformed(client: Client) -> None:
    client.send_bytes(b"\xff\xff")
    await client.closed()


async def _silence(client: Client) -> None:
    core = client.broker.core
    for _ in range(3):
        core._look_for_silence()
        client.broker.clock.advance(ms=100_000)
    await client.closed()


async def _takeover(client: Client) -> None:
    await client.broker.connect(client.client_id)


@pytest.mark.parametrize("end", [_cut, _malformed, _silence, _takeover])
@pytest.mark.parametrize("qos", [0, 1, 2])
async def test_a_will_is_published_when_the_connection_ends_without_disconnect(
    broker: Broker, end: Callable[[Client], Awaitable[None]], qos: int
) -> None:
    listener = await broker.subscriber(b"l", (b"w", 2))
    client = await broker.connect(b"c", keep_alive=60, will=will(b"w", b"gone", qos))
    await end(client)
    (packet,) = await listener.publishes(1)
    assert (packet.payload, packet.qos, packet.retain) == (b"gone", qos, False)
    assert await wills(broker) == []
    await listener.quiet()


async def test_a_will_is_deleted_by_disconnect(broker: Broker) -> None:
    listener = await broker.subscriber(b"l", b"w")
    client = await broker.connect(b"c", will=will(b"w"))
    await client.disconnect()
    assert await wills(broker) == []
    await listener.quiet()


async def test_a_retained_will_is_retained(broker: Broker) -> None:
    client = await broker.connect(b"c", will=will(b"w", b"gone", 1, retain=True))
    await client.cut()
    await broker.settled()
    listener = await broker.connect(b"l", clean=True)
    await listener.subscribe(b"w")
    (packet,) = await listener.publishes(1)
    assert (packet.payload, packet.retain) == (b"gone", True)


@pytest.mark.promise("P9")
async def test_a_will_and_its_deletion_share_one_commit(broker: Broker) -> None:
    await broker.offline_session(b"l", b"w")
    client = await broker.connect(b"c", will=will(b"w"))
    before = len(broker.store.batches)
    await client.cut()
    await broker.settled()
    (batch,) = [b for b in broker.store.batches[before:] if b.entries]
    assert [type(op).__name__ for op in batch.ops if type(op).__name__ == "DropWill"] == [
        "DropWill"
    ]


@pytest.mark.promise("P9")
async def test_the_will_of_an_older_incarnation_does_not_touch_the_newer_one(
    broker: Broker,
) -> None:
    listener = await broker.subscriber(b"l", b"w")
    await broker.connect(b"c", will=will(b"w", b"first"))
    second = await broker.connect(b"c", will=will(b"w", b"second"))
    assert await listener.payloads(1) == [b"first"]
    assert await wills(broker) == [b"second"]
    third = await broker.connect(b"c", will=will(b"w", b"third"))
    assert await listener.payloads(1) == [b"second"]
    await second.closed()
    await third.disconnect()
    assert await wills(broker) == []
    await listener.quiet()


# --------------------------------------------------------------------------- after a crash


@pytest.mark.promise("P9")
async def test_after_a_crash_a_will_is_published_when_the_recovery_delay_ends(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    for name in (b"1", b"2"):
        await broker.connect(name, will=will(b"w", name))
    await broker.crash_and_restart()
    back = await broker.connect(b"2", will=will(b"w", b"2 again"))
    broker.core.wills.publish_due()
    listener = await broker.connect(b"l")
    await listener.quiet()
    broker.recover_wills()
    assert await listener.payloads(1) == [b"1"]
    assert await wills(broker) == [b"2 again"]
    await listener.quiet()
    await back.disconnect()
    await broker.crash_and_restart()
    assert await wills(broker) == []


@pytest.mark.promise("P9")
async def test_connack_waits_until_the_recovered_will_is_deleted(broker: Broker) -> None:
    """Otherwise a second crash would bring the will back."""
    await broker.connect(b"1", will=will(b"w"))
    await broker.crash_and_restart()
    gate = broker.store.hang_submit(nth=2)  # the first is Acquire
    client = await broker.dial()
    client.send(client.connect_packet(b"1"))
    await gate.reached.wait()
    assert b"1" not in broker.core.registry.owners
    gate.release()
    await client.next(Connack)
    assert await wills(broker) == []
    await broker.crash_and_restart()
    assert await wills(broker) == []


async def test_a_will_survives_a_second_crash_during_the_recovery_delay(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    await broker.connect(b"1", will=will(b"w"))
    await broker.crash_and_restart()
    await broker.crash_and_restart()
    broker.recover_wills()
    listener = await broker.connect(b"l")
    assert await listener.payloads(1) == [b"gone"]
    assert await wills(broker) == []


async def test_wills_after_a_crash_are_deleted_where_so_configured(broker: Broker) -> None:
    listener = await broker.subscriber(b"l", b"w")
    await broker.connect(b"1", will=will(b"w"))
    await broker.crash_and_restart(publish_wills_after_crash=False)
    broker.recover_wills()
    listener = await broker.connect(b"l")
    await listener.quiet()
    assert await wills(broker) == []


async def test_a_stop_keeps_wills_as_a_crash_does(durable_broker: Broker) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    await broker.connect(b"1", will=will(b"w"))
    await broker.restart()
    assert await wills(broker) == [b"gone"]
    broker.recover_wills()
    listener = await broker.connect(b"l")
    assert await listener.payloads(1) == [b"gone"]
    await listener.quiet()
    await broker.restart()
    assert await wills(broker) == []


# ----------------------------------------------------------------------------- will delay


@pytest.mark.parametrize("restart", [False, True])
async def test_a_will_waits_for_its_delay(durable_broker: Broker, restart: bool) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker)
    await client.cut()
    pass_time(broker, 20)
    if restart:
        await broker.crash_and_restart(will_recovery_delay_s=1)
    pass_time(broker, 9)
    assert await broker.history() == []
    assert await wills(broker) == [b"gone"]
    pass_time(broker, 1)
    assert await broker.history() == [b"gone"]
    assert await wills(broker) == []
    pass_time(broker, 100)
    assert await broker.history() == [b"gone"]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_client_that_returns_within_the_delay_cancels_its_will(
    durable_broker: Broker, restart: bool
) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker)
    await client.cut()
    pass_time(broker, 29)
    if restart:
        await broker.crash_and_restart()
    client = await broker.connect(b"c", version=5)
    assert await wills(broker) == []
    pass_time(broker, 100)
    await client.cut()
    assert await broker.history() == []


async def test_a_takeover_cancels_a_delayed_will(broker: Broker) -> None:
    """[MQTT5-3.1.3-9]: a new connection to this session before the delay is over."""
    await broker.offline_session(b"l", b"w")
    first = await delayed(broker)
    second = await delayed(broker)
    await first.closed()
    assert await wills(broker) == [b"gone"]
    pass_time(broker, 100)
    assert await broker.history() == []
    await second.cut()
    pass_time(broker, 30)
    assert await broker.history() == [b"gone"]


@pytest.mark.parametrize("connected", [False, True])
async def test_a_clean_start_ends_the_session_and_publishes_the_will(
    broker: Broker, connected: bool
) -> None:
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker)
    if not connected:
        await client.cut()
    await broker.connect(b"c", version=5, clean=True)
    assert await broker.history() == [b"gone"]
    assert await wills(broker) == []


@pytest.mark.parametrize("expiry", [0, 10])
async def test_a_will_waits_no_longer_than_its_session_is_kept(broker: Broker, expiry: int) -> None:
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker, expiry=expiry)
    await client.cut()
    if expiry:
        pass_time(broker, 9)
        assert await broker.history() == []
        pass_time(broker, 1)
    assert await broker.history() == [b"gone"]


async def test_a_connect_that_finds_its_session_expired_publishes_the_will(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker, expiry=10)
    await client.cut()
    broker.clock.advance(ms=10_000)
    await broker.connect(b"c", version=5)  # before the expiry timer has run
    assert await broker.history() == [b"gone"]


async def test_a_session_that_expires_after_a_crash_publishes_its_will(broker: Broker) -> None:
    await broker.offline_session(b"l", b"w")
    await delayed(broker, 1_000, expiry=20)
    await broker.crash_and_restart(will_recovery_delay_s=1)
    broker.recover_wills()
    broker.clock.advance(ms=20_000)
    assert await broker.history() == []
    await broker.core._expire()
    assert await broker.history() == [b"gone"]
    assert await wills(broker) == []


async def test_disconnect_with_will_publishes_it_after_the_delay(broker: Broker) -> None:
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker)
    await client.disconnect(4, Properties(((Property.SESSION_EXPIRY_INTERVAL, 10),)))
    pass_time(broker, 9)
    assert await broker.history() == []
    pass_time(broker, 1)
    assert await broker.history() == [b"gone"]
    client = await delayed(broker)
    await client.disconnect()
    pass_time(broker, 100)
    assert await broker.history() == [b"gone"]


async def test_the_will_delay_begins_at_the_first_restart_after_a_crash(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    await delayed(broker)
    for _ in range(3):
        await broker.crash_and_restart(will_recovery_delay_s=1)
        pass_time(broker, 9)
    assert await broker.history() == []
    pass_time(broker, 3)
    assert await broker.history() == [b"gone"]
    await broker.restart()
    assert await wills(broker) == []


async def test_a_will_due_during_downtime_still_waits_for_the_recovery_delay(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker)
    await client.cut()
    await broker.stop()
    broker.clock.advance(ms=1_000_000)
    await broker.start()
    pass_time(broker, 149)
    assert await broker.history() == []
    pass_time(broker, 1)
    assert await broker.history() == [b"gone"]


async def test_reconnects_do_not_accumulate_will_deadlines(broker: Broker) -> None:
    for _ in range(50):
        await (await delayed(broker, 100_000)).cut()
    assert len(broker.core.wills._due) == 1
    pass_time(broker, 100_000)
    assert await wills(broker) == []
    assert broker.core.metrics.wills == 1


# ---------------------------------------------------------------- several wills of one client


@pytest.fixture(params=[1, -1], ids=["ascending", "descending"])
def sorted_incarnations(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make incarnations ascend or descend, because the store lists wills by incarnation."""
    numbers = count(128, request.param)
    monkeypatch.setattr(
        registry, "os", SimpleNamespace(urandom=lambda n: bytes([next(numbers)] * n))
    )


async def reconnect_and_crash(broker: Broker, payload: bytes, **options: Any) -> None:
    """Crash after the new will is stored, and before the previous will is deleted."""
    before = await wills(broker)
    gate = broker.store.hang_submit(nth=2)
    client = await broker.dial()
    client.send(client.connect_packet(b"c", will=will(b"w", payload), **options))
    await gate.reached.wait()
    connecting = [
        c.handshake.task for c in broker.core.connection_set.connections if c.handshake is not None
    ]
    for task in connecting:
        task.cancel()
    await asyncio.wait(connecting)
    await broker.crash()
    await broker.start()
    assert await wills(broker) == sorted([*before, payload])


@pytest.mark.usefixtures("sorted_incarnations")
@pytest.mark.promise("P9")
async def test_recovered_wills_of_one_client_are_published_in_order(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    await broker.connect(b"c", clean=True, will=will(b"w", b"1"))
    await broker.crash_and_restart()
    for payload in (b"2", b"3"):
        await reconnect_and_crash(broker, payload, clean=True)
    broker.recover_wills()
    assert await broker.history() == [b"1", b"2", b"3"]
    assert await wills(broker) == []


@pytest.mark.usefixtures("sorted_incarnations")
@pytest.mark.parametrize("dies_first", [False, True])
@pytest.mark.promise("P9")
async def test_a_delayed_will_is_published_no_later_than_the_next_will_of_its_client(
    durable_broker: Broker, dies_first: bool
) -> None:
    """The rest of the first will's delay is ignored, because the client has connected since."""
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    client = await delayed(broker, 3000)
    if dies_first:
        await broker.crash_and_restart()
    else:
        await client.cut()
    await reconnect_and_crash(broker, b"next", version=5)
    pass_time(broker, 149)
    assert await broker.history() == []
    pass_time(broker, 1)
    assert await broker.history() == [b"gone", b"next"]
    assert await wills(broker) == []


@pytest.mark.promise("P9")
async def test_connack_waits_until_the_previous_will_is_published(broker: Broker) -> None:
    """However slow a topic plugin is: "offline" never follows the "online" of the next connection.
    Other clients do not wait."""
    await broker.offline_session(b"l", b"w")
    answer = asyncio.Event()
    asked: list[bytes] = []

    async def permits(will: Will, session: Session | None) -> bool:
        del session
        asked.append(will.message.payload)
        if len(asked) == 1:
            await answer.wait()
        return True

    broker.core.wills.permits = permits
    await (await broker.connect(b"c", will=will(b"w", b"offline"))).cut()
    await broker.turns(lambda: asked)
    back = await broker.dial()
    back.send(back.connect_packet(b"c"))
    back.publish(b"w", b"online")
    await (await broker.connect(b"other", will=will(b"w", b"another's"))).cut()
    await broker.turns(lambda: broker.core.metrics.wills == 1)
    assert b"c" not in broker.core.registry.owners
    answer.set()
    await back.next(Connack)
    await back.next(Puback)
    assert await broker.history() == [b"another's", b"offline", b"online"]
    assert await wills(broker) == []


# ------------------------------------------------------------------------ when things fail


async def test_a_connect_whose_will_cannot_be_stored_is_refused_and_has_none(
    broker: Broker,
) -> None:
    for clean in (False, True):
        broker.store.fail_submit(StoreFull("no space"))
        client = await broker.dial()
        assert (await client.connect(b"c", clean=clean, will=will(b"w"))).reason == 3
        await client.closed()
        assert await wills(broker) == []
        assert await broker.history() == []


async def test_a_will_is_published_after_the_store_recovers_from_write_errors(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    client = await broker.connect(b"c", will=will(b"w"))
    broker.store.fail_submit(StoreUnavailable("I/O error"), times=2)
    await client.cut()
    assert await broker.history() == [b"gone"]
    assert await wills(broker) == []


async def test_a_will_is_published_after_the_store_recovers_from_a_read_error(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"w")
    client = await broker.connect(b"c", will=will(b"w"))
    broker.store.fail_read(StoreUnavailable("I/O error"))
    await client.cut()
    assert await broker.history() == []
    pass_time(broker, 10)
    assert await broker.history() == [b"gone"]
    assert await wills(broker) == []


async def test_a_client_is_refused_while_its_last_will_cannot_be_read(broker: Broker) -> None:
    await broker.offline_session(b"l", b"w")
    client = await broker.connect(b"c", will=will(b"w", b"offline"))
    broker.store.fail_read(StoreUnavailable("I/O error"), times=2)
    await client.cut()
    back = await broker.dial()
    assert (await back.connect(b"c")).reason == 3
    assert await wills(broker) == [b"offline"]
    await broker.connect(b"c")
    assert await broker.history() == [b"offline"]
    assert await wills(broker) == []


async def test_the_acl_checks_a_will_when_it_is_published(
    broker: Broker,
) -> None:
    await broker.offline_session(b"l", b"#")

    async def permits(will: Will, session: Session | None) -> bool:
        assert session is not None
        assert session.client_id == will.client_id
        return not will.message.topic.startswith(b"forbidden")

    broker.core.wills.permits = permits
    for topic in (b"forbidden", b"free"):
        client = await broker.connect(b"c", will=will(topic, topic))
        await client.cut()
    assert await broker.history() == [b"free"]
    assert await wills(broker) == []


async def test_each_will_is_published_once_across_repeated_crashes() -> None:
    async with running() as other:
        await other.offline_session(b"l", (b"w", 2))
        for n in range(5):
            await other.connect(b"c", will=will(b"w", b"%d" % n, 2))
            await other.crash_and_restart()
            other.recover_wills()
            await other.settled()
        listener = await other.connect(b"l")
        assert [p.payload for p in await listener.publishes(5)] == [b"%d" % n for n in range(5)]
        await listener.quiet()


# ------------------------------------------------------------------------------------- limits


def bytes_held(value: object) -> int:
    """Bytes of all strings that can be reached through containers."""
    if isinstance(value, bytes):
        return len(value)
    if isinstance(value, dict):
        return sum(bytes_held(key) + bytes_held(item) for key, item in value.items())
    if isinstance(value, list | tuple | set):
        return sum(map(bytes_held, value))
    return 0


@pytest.mark.parametrize("restart", [False, True])
async def test_a_stored_will_costs_no_memory_for_its_message(
    durable_broker: Broker, restart: bool
) -> None:
    broker = durable_broker
    large = will(b"w", bytes(60_000))
    large = large._replace(properties=Properties(((Property.WILL_DELAY_INTERVAL, 30),)))
    for number in range(10):
        client = await broker.connect(b"%d" % number, version=5, will=large)
        if number % 2:
            await client.cut()
    if restart:
        await broker.crash_and_restart()
    await broker.core.committer.drain()
    assert bytes_held(vars(broker.core.wills)) < 2_000
    assert len(await wills(broker)) == 10


async def connack_reason(broker: Broker, client_id: bytes, **options: Any) -> int:
    """Connect with a delayed will, drop the connection, and return the CONNACK's reason code."""
    client = await broker.dial()
    message = will(b"w")._replace(properties=Properties(((Property.WILL_DELAY_INTERVAL, 30),)))
    connack = await client.connect(client_id, version=5, will=message, **options)
    await client.cut()
    return connack.reason


@pytest.mark.parametrize(
    "limits", [{"max_delayed_wills": 2}, {"max_delayed_will_bytes": 2 * len(b"wgone")}]
)
async def test_0x97_wills_with_a_delay_are_bounded_for_each_user(limits: dict[str, int]) -> None:
    async with running(**limits) as broker:
        await (await delayed(broker)).cut()
        other = await delayed(broker, client_id=b"other")
        assert await connack_reason(broker, b"third") == 0x97
        assert await connack_reason(broker, b"ann's", user=b"ann") == 0
        assert await connack_reason(broker, b"brief", expiry=0) == 0, "it would not wait"
        await broker.connect(b"fourth", will=will(b"w")), "MQTT 3.1.1 has no delay"
        for _ in range(2):  # a client may replace its own will, whether online or offline
            await (await delayed(broker)).cut()
            other = await delayed(broker, client_id=b"other")
        assert await connack_reason(broker, b"third") == 0x97
        await other.disconnect()
        assert await connack_reason(broker, b"third") == 0
        pass_time(broker, 30)
        await broker.settled()
        assert not broker.core.wills._kept


async def test_recovered_wills_count_against_max_delayed_wills(durable_broker: Broker) -> None:
    broker = durable_broker
    await (await delayed(broker)).cut()
    await delayed(broker, client_id=b"other")
    await broker.crash_and_restart(max_delayed_wills=2)
    assert await connack_reason(broker, b"third") == 0x97
    assert await connack_reason(broker, b"other") == 0


@pytest.mark.parametrize("retain", [False, True])
async def test_a_will_cannot_forge_a_topic_of_the_broker(broker: Broker, retain: bool) -> None:
    """The broker accepts a PUBLISH or a will for $SYS, and then discards the message."""
    topic = b"$SYS/broker/version"
    await broker.offline_session(b"l", topic, b"$SYS/#")
    client = await broker.connect(b"c", will=will(topic, b"forged", 1, retain=retain))
    client.publish(topic, b"forged", retain=retain)
    await client.cut()
    assert await broker.history() == []
    assert broker.core.retained.get(topic) is None
    assert await wills(broker) == []


async def test_the_will_of_a_clean_session_ignores_its_will_delay_after_a_crash(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    await broker.offline_session(b"l", b"w")
    await delayed(broker, 1_000_000, expiry=0, clean=True)
    await broker.crash_and_restart(will_recovery_delay_s=10)
    pass_time(broker, 9)
    assert await broker.history() == []
    pass_time(broker, 1)
    assert await broker.history() == [b"gone"]
