"""An inline subscription is a persistent session, and tells its program of every loss.

The program that embeds the broker creates the subscription with ``plugin.subscribe``, and receives
and acknowledges messages without a socket.
"""

import asyncio
import copy
import json
import pickle

import pytest

from broker_ext import MessagesLost, StoreUnavailable
from broker_ext.admin.outbox import outbox_reissue
from broker_ext.admin.sessions import KICKED
from broker_ext.inline import filters as filters_module
from broker_ext.inline import subscription as subscription_module
from broker_ext.wire import Reason
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    create,
    dead_letters,
    numbers,
    problems,
    publish,
    subscribe,
    take,
)
from tests.support.mqtt import running
from tests.support.retention import run_retention


@pytest.mark.promise("P6")
async def test_after_a_crash_unacknowledged_messages_come_first(durable_broker):
    broker = durable_broker
    async with subscribe(broker) as messages:
        await publish(broker, 1, 2, 3)
        _, second, _ = await take(messages, 3, ack=False)
        second.ack()
        await broker.settled()
        await broker.crash_and_restart()
    await publish(broker, 4, qos=0)
    await publish(broker, 5, qos=2)
    async with subscribe(broker) as messages:
        assert messages.session_present
        received = [(int(one.payload), one.qos, one.dup) for one in await take(messages, 4)]
    assert received == [(1, 1, True), (3, 1, True), (4, 0, False), (5, 1, False)]


@pytest.mark.parametrize("restarts", [False, True])
async def test_each_message_has_its_time_of_arrival(durable_broker, restarts):
    broker, times = durable_broker, []

    async def arrive(qos):
        times.append(broker.clock.wall_ms() / 1000)
        await publish(broker, 0, qos=qos)
        broker.clock.advance(ms=60_000)

    async with subscribe(broker) as messages:
        await arrive(0)
        await arrive(1)
        assert [one.time.timestamp() for one in await take(messages, 2, ack=False)] == times
    await arrive(0)
    await arrive(1)
    if restarts:
        await broker.restart()
    async with subscribe(broker) as messages:
        assert [one.time.timestamp() for one in await take(messages, 3)] == times[1:]


async def test_leaving_the_block_loses_no_queued_qos0(broker):
    await create(broker)
    await publish(broker, 0, 1, 2, qos=0)
    for number in range(3):
        async with subscribe(broker) as messages:
            assert await numbers(messages, 1) == [number]


@pytest.mark.promise("P12")
async def test_the_backlog_of_a_slow_program_stays_in_the_store(broker):
    async with subscribe(broker) as messages:
        await publish(broker, *range(1500))
        assert len(broker.session(CLIENT_ID).subscriber.window.inflights) <= 100
        assert await numbers(messages, 1500) == list(range(1500))


@pytest.mark.parametrize("policy", ["reset", "skip"])
@pytest.mark.parametrize("in_flight", [0, 3])
@pytest.mark.parametrize("last_topic", [b"s/1", b"other"])
async def test_a_pruned_backlog_is_raised_once(disk, policy, in_flight, last_topic):
    async with running(disk, max_messages=2, on_history_pruned=policy) as broker:
        await broker.offline_session(b"device", b"other")
        async with subscribe(broker) as messages:
            await publish(broker, *range(8))
            await take(messages, in_flight, ack=False)
        await publish(broker, 8, 9, topic=last_topic)
        await run_retention(broker.core)
        with pytest.raises(MessagesLost, match="410") as lost:
            async with subscribe(broker) as messages:
                await take(messages, 1)
        assert (lost.value.name, lost.value.code) == ("app", 410)
        await broker.restart()
        await publish(broker, 10)
        async with subscribe(broker) as messages:
            is_reset = policy == "reset" and in_flight  # these alone exceed the limit
            expected = [8, 9, 10] if last_topic == b"s/1" and not is_reset else [10]
            assert await numbers(messages, len(expected)) == expected


async def test_the_session_does_not_expire(broker):
    await create(broker)
    await broker.restart(session_expiry_interval_s=60)
    assert (await broker.snapshot(CLIENT_ID)).consumer.expiry_s is None


@pytest.mark.parametrize("policy", ["reset", "skip"])
async def test_a_loss_while_the_block_is_open_is_raised_before_any_later_message(policy):
    options = {"max_messages": 2, "max_inflight": 1, "on_history_pruned": policy}
    async with running(**options) as broker, subscribe(broker) as messages:
        await publish(broker, *range(10))
        await run_retention(broker.core)
        with pytest.raises(MessagesLost, match="410"):
            await take(messages, 2)


async def test_a_loss_that_the_program_has_not_seen_survives_a_restart(broker):
    async with subscribe(broker):
        await broker.core.forget(CLIENT_ID)
        await broker.turns(lambda: CLIENT_ID in broker.core.registry.owners)
    await broker.restart()
    with pytest.raises(MessagesLost, match="410 deleted"):
        await create(broker)


async def test_the_subscription_continues_after_a_kick_and_an_assignment(broker):
    async with subscribe(broker) as messages:
        await publish(broker, 1)
        (stale,) = await take(messages, 1, ack=False)
        broker.session(CLIENT_ID).peer.finish(KICKED)
        stale.ack()
        assert await numbers(messages, 1) == [1]
        await broker.core.assign(CLIENT_ID, b"alice")
        await publish(broker, 2)
        assert await numbers(messages, 1) == [2]


async def test_neither_a_client_nor_a_second_use_takes_the_session_over(broker):
    async with subscribe(broker) as messages:
        connack = await (await broker.dial()).connect(CLIENT_ID, clean=True, version=5)
        assert connack.reason == Reason.CLIENT_IDENTIFIER_NOT_VALID
        with pytest.raises(RuntimeError, match="already open"):
            await create(broker)
        await publish(broker, 1)
        assert await numbers(messages, 1) == [1]


async def test_changed_filters_keep_the_backlog_that_is_still_wanted(durable_broker, monkeypatch):
    monkeypatch.setattr(filters_module, "LOOK_AGAIN_S", 0)
    broker = durable_broker
    await create(broker, ["+/1", "old"])
    await publish(broker, -1, topic=b"old")
    await publish(broker, -2, topic=b"other/1")
    await publish(broker, *range(300))
    async with subscribe(broker, "s/#") as messages:
        assert await numbers(messages, 1) == [0]
    await publish(broker, 300, topic=b"s/2")
    await publish(broker, 301)
    await broker.restart()
    async with subscribe(broker, "s/#") as messages:
        assert await numbers(messages, 301) == list(range(1, 302))
        stored = broker.session(CLIENT_ID).subscriber.subscriptions
        await broker.turns(lambda: list(stored) == [b"s/#"])
    assert len(await dead_letters(broker)) == 2


async def test_only_a_new_filter_gets_retained_messages(broker):
    await broker.core.router.retain_and_wait(b"s/1", b"0", 1)
    async with subscribe(broker) as messages:
        assert [(one.payload, one.retain) for one in await take(messages, 1)] == [(b"0", True)]
    async with subscribe(broker) as messages:
        await publish(broker, 1)
        assert await numbers(messages, 1) == [1]


async def test_a_forgotten_ack_is_an_error_and_loses_nothing(monkeypatch):
    monkeypatch.setattr(subscription_module, "ACK_TIMEOUT_S", 0.01)
    async with running(max_inflight=2) as broker:
        async with subscribe(broker) as messages:
            await publish(broker, 1, 2, 3)
            with pytest.raises(RuntimeError, match=r"call ack\(\)"):
                _ = [message.payload async for message in messages]
        async with subscribe(broker) as messages:
            assert await numbers(messages, 3) == [1, 2, 3]


async def test_slow_handlers_cause_a_warning_and_delivery_continues(monkeypatch, caplog):
    monkeypatch.setattr(subscription_module, "ACK_TIMEOUT_S", 0.01)
    async with running(max_inflight=2) as broker, subscribe(broker) as messages:
        await publish(broker, 1, 2, 3)
        in_progress = await take(messages, 2, ack=False)
        third = asyncio.create_task(numbers(messages, 1))
        while not (third.done() or "2 unacknowledged messages" in caplog.text):
            await asyncio.wait([third], timeout=0.01)
        in_progress[0].ack()
        assert await third == [3]


async def test_an_ack_from_a_thread_gives_a_receipt_and_wakes_another_task():
    async with running(max_inflight=1, receipts=("s/#",)) as broker, subscribe(broker) as messages:
        backend = await broker.subscriber(b"backend", b"$events/#")
        await publish(broker, 1, 2)
        (first,) = await take(messages, 1, ack=False)
        second = asyncio.create_task(numbers(messages, 1))
        await backend.quiet()
        await asyncio.to_thread(first.ack)
        assert await second == [2]
        (receipt, *_) = await backend.payloads(1)
        assert {"delivered", "$inline/app"} <= set(map(str, json.loads(receipt).values()))


async def test_a_cancellation_at_any_moment_loses_nothing(broker):
    await create(broker)
    received = []

    async def consume():
        async with subscribe(broker) as messages:
            async for message in messages:
                received.append(int(message.payload))
                message.ack()

    for turns in range(40):
        await publish(broker, turns)
        consuming = asyncio.create_task(consume())
        for _ in range(turns):
            await asyncio.sleep(0)
        consuming.cancel()
        with pytest.raises(asyncio.CancelledError):
            await consuming
    async with subscribe(broker) as messages:
        assert received + await numbers(messages, 40 - len(received)) == list(range(40))


async def test_a_shutdown_saves_acknowledgements_and_ends_every_iteration(broker):
    async with subscribe(broker) as messages:
        await publish(broker, 1)
        await take(messages, 1)
        waiting = asyncio.gather(anext(messages, "ended"), anext(messages, "ended"))
        await broker.restart()
        assert await waiting == ["ended", "ended"]
    assert await broker.unsettled(CLIENT_ID) == []


async def test_a_store_that_cannot_write_is_an_error_and_frees_the_name(broker):
    broker.store.fail_submit(StoreUnavailable("the disk has failed"))
    with pytest.raises(StoreUnavailable):
        await create(broker)
    broker.store.heal()
    await broker.settled()
    await create(broker)


@pytest.mark.parametrize(
    ("name", "filters"),
    [("", "a"), ("a\0", "a"), ("a" * 2000, "a"), ("a", []), ("a", "a/#/b"), ("a", "$share/g/a")],
    ids=range(6),
)
async def test_invalid_arguments_are_refused(broker, name, filters):
    with pytest.raises(ValueError, match=r"name|filter|shared"):
        broker.core.inline.subscribe(name, filters)


async def test_a_temporary_subscription_needs_no_ack_and_leaves_no_session():
    async with running(max_inflight=2) as broker:
        await broker.core.router.retain_and_wait(b"s/1", b"0", 1)
        inline = broker.core.inline
        async with inline.subscribe(None, "s/#") as one, inline.subscribe(None, "s/#") as other:
            await publish(broker, 1, 2, 3, 4)
            await publish(broker, 5, qos=0)
            for messages in (one, other):
                taken = await take(messages, 6, ack=False)
                assert [int(message.payload) for message in taken] == list(range(6))
                assert len({message.id for message in taken}) == 6
                assert {message.time.timestamp() * 1000 for message in taken} == {
                    broker.clock.wall_ms()
                }
                taken[1].reject()
        await broker.settled()
        assert await broker.core.store.consumers() == []
        assert await broker.core.store.outbox.backlog() == []
        assert await broker.history() == []
        assert not [one for one in broker.core.registry.owners if one.startswith(b"$inline/")]


async def test_a_redelivery_has_the_same_id_and_equal_messages_do_not(durable_broker):
    broker = durable_broker
    await broker.core.router.retain_and_wait(b"s/1", b"7", 1)
    async with subscribe(broker) as messages:
        await publish(broker, 7, 7)
        first = [one.id for one in await take(messages, 3, ack=False)]
        await broker.crash_and_restart()
    async with subscribe(broker) as messages:
        assert [one.id for one in await take(messages, 3)] == first
        await publish(broker, 7, 7, qos=0)
        later = [one.id for one in await take(messages, 2)]
    assert len({*first, *later}) == 5


async def test_a_rejected_message_is_a_dead_letter_until_it_is_reissued(durable_broker):
    broker = durable_broker
    async with subscribe(broker) as messages:
        await publish(broker, "n/a", 2)
        bad, good = await take(messages, 2, ack=False)
        await asyncio.to_thread(bad.reject)
        bad.ack()
        good.ack()
        (letter,) = await dead_letters(broker)
        await broker.crash_and_restart()
    assert letter.message.payload == b"n/a"
    assert await broker.unsettled(CLIENT_ID) == []
    broker.clock.advance(ms=60_000)
    async with subscribe(broker) as messages:
        await outbox_reissue(broker.core, message_id=letter.id, actor="operator")
        await broker.core.handlers.look()
        (again,) = await take(messages, 1)
    assert (again.id, again.time, again.payload) == (bad.id, bad.time, b"n/a")


async def test_a_message_can_be_copied_and_sent_to_another_process(broker):
    async with subscribe(broker) as messages:
        await publish(broker, 1)
        (message,) = await take(messages, 1, ack=False)
        for other in (copy.deepcopy(message), pickle.loads(pickle.dumps(message))):  # noqa: S301
            assert (other.id, other.payload, other.time) == (message.id, b"1", message.time)
        copy.copy(message).ack()
        assert await broker.unsettled(CLIENT_ID) == []


async def test_a_rejection_gives_no_receipt_of_delivery():
    async with running(receipts=("s/#",)) as broker, subscribe(broker) as messages:
        backend = await broker.subscriber(b"backend", b"$events/#")
        await publish(broker, 1)
        (message,) = await take(messages, 1, ack=False)
        message.reject()
        (receipt,) = await backend.payloads(1)
    assert {"dropped", "rejected"} <= set(map(str, json.loads(receipt).values()))


@pytest.mark.promise("P13")
async def test_an_exception_that_ends_the_block_is_reported_without_its_text(broker, caplog):
    async def read():
        async with subscribe(broker) as messages:
            async for message in messages:
                float(message.payload)

    await create(broker)
    await publish(broker, "secret")
    for _ in range(3):
        with pytest.raises(ValueError, match="secret"):
            await read()
    assert caplog.text.count("subscription 'app' has ended with ValueError") == 1
    assert "float(message.payload)" in caplog.text
    assert "secret" not in caplog.text
    assert "ValueError" in problems(broker)["handler_fails"]


async def test_a_timeout_of_a_request_and_a_cancellation_are_no_failures(broker, caplog):
    async def wait_for_reply():
        async with broker.core.inline.subscribe(None, "reply") as replies, asyncio.timeout(0):
            await anext(replies)

    async def be_cancelled():
        async with asyncio.timeout(0.05), subscribe(broker) as messages:
            await anext(messages)

    for program in (wait_for_reply, be_cancelled):
        with pytest.raises(TimeoutError):
            await program()
    assert "ERROR" not in caplog.text
    assert problems(broker) == {}


async def test_qos0_for_a_busy_program_takes_no_commit_for_each_message(broker):
    await broker.offline_session(b"laptop", b"s/#")
    async with subscribe(broker) as messages:
        await publish(broker, 0)
        await take(messages, 1)
        await publish(broker, *range(20), qos=0)
        assert broker.session(CLIENT_ID).subscriber.cursor.live
        assert await numbers(messages, 10) == list(range(10))
    await broker.restart()
    async with subscribe(broker) as messages:
        assert await numbers(messages, 10) == list(range(10, 20))
