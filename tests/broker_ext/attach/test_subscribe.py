"""``subscribe(None, ...)`` of an attached program, over the real control socket."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from broker_ext import BrokerUnavailable, DurableBroker
from broker_ext.attach.broker_side import attachments, feeds
from broker_ext.attach.program_side import readers
from broker_ext.testing import BackgroundBroker
from tests.broker_ext.inline.programs import numbers, take
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.fixture
def options():
    return {}


@pytest.fixture
async def server(tmp_path, options):
    async with DurableBroker(
        tmp_path / "data", bind="127.0.0.1:0", durability="os", **options
    ) as server:
        yield server


@pytest.fixture
def program(tmp_path):
    return DurableBroker(tmp_path / "data", attach=True)


@pytest.fixture(params=["embedded", "attached"])
def either(request, server, program):
    return program if request.param == "attached" else server


def sessions(server):
    return server.plugin.broker.inline.open


def programs_of(server):
    return server.plugin._service._programs._programs


def link_of(program):
    return program._remote._readers.connection().link


async def publish(server, *payloads, **options):
    await asyncio.gather(*(server.publish("s/1", one, **options) for one in payloads))


@pytest.mark.main_path
async def test_a_reader_gets_the_same_messages_as_an_embedded_reader(server, program, caplog):
    await server.publish("rooms/hall", "19", retain=True)
    async with (
        server.subscribe(None, "rooms/{room}", payload=float) as embedded,
        program.subscribe(None, "rooms/{room}", payload=float) as attached,
    ):
        await server.publish("rooms/hall", "secret")
        await server.publish("rooms/cellar", 8, response_topic="r", user_properties={"k": "v"})
        await server.publish("rooms/roof", 3, qos=0)
        expected, got = await take(embedded, 3), await take(attached, 3)
    assert [(one.params["room"], one.data, one.retain) for one in got] == [
        ("hall", 19.0, True),
        ("cellar", 8.0, False),
        ("roof", 3.0, False),
    ]
    for name in [
        "topic",
        "payload",
        "qos",
        "dup",
        "publisher",
        "response_topic",
        "user_properties",
    ]:
        assert [getattr(one, name) for one in got] == [getattr(one, name) for one in expected]
    assert abs((got[1].time - expected[1].time).total_seconds()) < REPLY_TIMEOUT_S
    assert len({one.id for one in got}) == 3
    assert caplog.text.count("the message is skipped") == 2
    assert "secret" not in caplog.text
    assert await anext(attached, None) is None
    await until(lambda: not sessions(server))


async def test_a_cancelled_wait_loses_no_message_and_tasks_share_the_rest(server, either):
    async with either.subscribe(None, "s/#") as messages:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(messages), 0.01)
        await publish(server, *range(600))
        shares = await asyncio.gather(numbers(messages, 300), numbers(messages, 300))
    assert sorted(shares[0] + shares[1]) == list(range(600))
    assert all(one == sorted(one) for one in shares)


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_backlog_comes_in_order_and_in_batches(server, either, qos):
    async with either.subscribe(None, "s/#") as messages:
        await publish(server, *range(250), qos=qos)
        first = await messages.batch(249, timeout=REPLY_TIMEOUT_S)
        rest = await messages.batch(10, timeout=0.01)
    assert [int(one.payload) for one in first + rest] == list(range(250))


async def test_a_message_that_expires_in_the_program_is_skipped(server, program):
    async with program.subscribe(None, "s/#") as messages:
        await publish(server, 1, 2, expiry="1h")
        await publish(server, 3, expiry="3h")
        assert await numbers(messages, 1) == [1]
        assert len(messages._client._received) == 2
        now_s = program._remote._clock.monotonic()
        program._remote._readers.clock = SimpleNamespace(monotonic=lambda: now_s + 7200)
        assert await numbers(messages, 1) == [3]


@pytest.mark.parametrize("options", [{"max_queued_messages": 50, "max_inflight": 10}])
async def test_a_slow_reader_keeps_a_limited_backlog_and_delays_no_other(server, either):
    async with either.subscribe(None, "s/#") as slow, either.subscribe(None, "s/#") as quick:
        for number in range(200):
            await either.publish("s/1", number)
            assert await numbers(quick, 1) == [number]
        assert await numbers(slow, 60) == list(range(60))
        await publish(server, 1000)
        assert await numbers(slow, 1) == [1000]


async def test_a_frozen_process_costs_one_copy_of_a_message_for_all_its_readers(
    server, program, tmp_path
):
    payload, other, handled = bytes(2_000_000), DurableBroker(tmp_path / "data", attach=True), []
    program.handler("app", "s/#")(handled.append)
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(program)
        frozen = [await stack.enter_async_context(program.subscribe(None, "s/#")) for _ in range(9)]
        running = await stack.enter_async_context(other.subscribe(None, "s/#"))
        waits = asyncio.gather(*(take(one, 3) for one in frozen))
        link_of(program)._transport.pause_reading()
        programs = programs_of(server)
        (link,) = (one.link for one in programs if len(one.feeds._clients) == len(frozen))
        await until(lambda: len(link.answering) == len(frozen))
        await publish(program, payload, payload, payload)
        await take(running, 3)
        await until(lambda: len(handled) == 3)
        assert 0 < link._transport.get_write_buffer_size() <= len(payload)
        link_of(program)._transport.resume_reading()
        assert all(message.payload == payload for taken in await waits for message in taken)


async def test_a_backlog_of_large_messages_stays_in_the_broker(server, program):
    async with program.subscribe(None, "s/#") as messages:
        await publish(server, *[bytes(100_000)] * 30)
        await take(messages, 1)
        assert not messages._client._received


@pytest.mark.parametrize("is_waiting", [True, False])
async def test_the_stop_of_the_broker_raises_and_the_next_broker_serves(
    server, program, is_waiting
):
    async with program.subscribe(None, "s/#") as messages:
        waiting = asyncio.ensure_future(take(messages, 1) if is_waiting else asyncio.sleep(0))
        await server.__aexit__()
        with pytest.raises(BrokerUnavailable, match="subscribe again"):
            await asyncio.gather(waiting, take(messages, 1))
        async with server, program.subscribe(None, "s/#") as again:
            await publish(server, 1)
            assert await numbers(again, 1) == [1]
            with pytest.raises(BrokerUnavailable):
                await take(messages, 1)


async def test_a_lost_connection_ends_a_batch_and_then_raises(server, program):
    async with program.subscribe(None, "s/#") as messages:
        await publish(server, 1, 2, 3)
        assert await numbers(messages, 1) == [1]
        link_of(program).close()
        assert len(await messages.batch(10, timeout=REPLY_TIMEOUT_S)) == 2
        with pytest.raises(BrokerUnavailable):
            await messages.batch(10, timeout=0)
        await until(lambda: not sessions(server))


async def test_a_silent_broker_raises_and_a_quiet_topic_does_not(server, program, monkeypatch):
    pings, answer = [], feeds.ProgramFeeds.answer
    monkeypatch.setattr(feeds.ProgramFeeds, "answer", lambda *a: pings.append(a) or answer(*a))
    monkeypatch.setattr(readers, "ALIVE_S", 0.001)
    monkeypatch.setattr(readers, "SILENCE_S", 0.05)
    async with program.subscribe(None, "s/#") as messages:
        await until(lambda: len(pings) > 100)
        await publish(server, 1)
        assert await numbers(messages, 1) == [1]
        link_of(program)._transport.pause_reading()
        with pytest.raises(BrokerUnavailable, match="has not answered"):
            await take(messages, 1)


@pytest.mark.usefixtures("server")
async def test_the_stop_of_the_program_ends_the_iteration(program):
    async with AsyncExitStack() as stack:
        async with program:
            messages = await stack.enter_async_context(program.subscribe(None, "s/#"))
            waiting = asyncio.ensure_future(anext(messages, None))
        assert await asyncio.wait_for(waiting, REPLY_TIMEOUT_S) is None


async def test_each_event_loop_has_its_own_connection(server, program):
    async def ask():
        async with program.subscribe(None, "s/#") as messages:
            await publish(program, 1)
            return await numbers(messages, 1)

    async with program.subscribe(None, "s/#") as messages:
        assert await asyncio.to_thread(asyncio.run, ask()) == [1]
        await publish(server, 2)
        assert await numbers(messages, 2) == [1, 2]


async def test_a_cancellation_at_any_step_of_the_entry_leaves_nothing(server, program):
    async def read():
        async with program.subscribe(None, "s/#") as messages:
            await anext(messages)

    for steps in range(30):
        task = asyncio.ensure_future(read())
        for _ in range(steps):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        assert not program._remote._readers._connections
    await until(lambda: not (sessions(server) or programs_of(server)))


async def test_a_refused_subscription_disturbs_no_other(server, program, monkeypatch):
    monkeypatch.setattr(feeds, "FEEDS_MAX", 2)
    async with program.subscribe(None, "s/#") as messages:
        for filters in ("s/#/1", "$share/g/s", []):
            with pytest.raises(ValueError, match=r"filter|shared"):
                await program.subscribe(None, filters).__aenter__()
        with pytest.raises(ValueError, match="max_inflight"):
            program.subscribe(None, "s/#", max_inflight=0.5)
        async with program.subscribe(None, "s/#"):
            with pytest.raises(RuntimeError, match="can have 2 subscriptions"):
                await program.subscribe(None, "s/#").__aenter__()
        await until(lambda: len(sessions(server)) == 1)
        await publish(server, 1)
        assert await numbers(messages, 1) == [1]


async def test_without_a_broker_the_entry_raises(program):
    with pytest.raises(BrokerUnavailable, match="no broker is running"):
        await program.subscribe(None, "s/#").__aenter__()


@pytest.mark.usefixtures("server")
async def test_the_entry_waits_for_room_for_a_limited_time(program, monkeypatch):
    monkeypatch.setitem(attachments.LINKS_MAX, "subscribe", 0)
    monkeypatch.setattr("broker_ext.attach.program_side.remote.ANSWER_S", 0.2)
    with pytest.raises(BrokerUnavailable, match=r"such connections|has not answered"):
        await program.subscribe(None, "s/#").__aenter__()


@pytest.mark.main_path
def test_a_test_broker_refuses_only_a_named_subscription(program):
    async def use(name):
        async with program.subscribe(name, "s/#") as messages:
            await publish(program, 1)
            return await numbers(messages, 1)

    with BackgroundBroker.of(program) as running:
        assert running.run(use(None)) == [1]
        with pytest.raises(RuntimeError, match="takes no name"):
            running.run(use("ordered"))
