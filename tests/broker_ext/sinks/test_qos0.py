"""Sinks forward QoS 0 messages: by default from memory, and with `qos0: true` through the outbox.

`answering` runs the HTTP endpoint of a webhook, and `scripted` the remote broker of a bridge sink.
The broker's clock stands still, so a test that advances no time proves that nothing has paused.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker_ext.admin.metrics import exposition
from broker_ext.admin.outbox import outbox_backlog
from broker_ext.admin.trace import trace
from broker_ext.config.sinks import BridgeSettings
from broker_ext.sinks import bridge
from broker_ext.sinks.qos0_buffer import FULL
from broker_ext.sinks.qos0_topics import OUTAGE_TOPICS, OVERTAKEN_MAX
from storage.api.errors import StoreUnavailable
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.remote import scripted
from tests.broker_ext.sinks.steps import (
    advance,
    backlog,
    dead_letters,
    done,
    publish,
    run_for,
    sink,
)
from tests.broker_ext.sinks.webhooks import bodies, hook
from tests.support.mqtt import running
from tests.support.waiting import until


@asynccontextmanager
async def webhook(backend=None, limits=None, **options):
    async with (
        answering() as receiver,
        running(backend, sinks=hook(receiver, **options), **(limits or {})) as broker,
    ):
        yield broker, receiver


def numbered(count):
    return [b"%d" % number for number in range(count)]


async def at_rest(broker):
    """Wait until no QoS 0 message is in flight."""
    await until(lambda: not sink(broker).dispatcher._qos0_policy.sending)


async def seconds(broker, count):
    """Advance the clock second by second, with no QoS 0 message in flight."""
    await at_rest(broker)
    for _ in range(count):
        await advance(broker, ms=1000)
        await at_rest(broker)


def stall(receiver):
    """Delay all responses until the returned event is set."""
    receiver.default = Answer(stall=asyncio.Event())
    return receiver.default.stall


async def test_with_the_option_true_one_worker_keeps_the_order_across_qos_levels(backend):
    async with webhook(backend, workers=1, qos0=True, outstanding=2) as (broker, receiver):
        await broker.offline_session(b"offline", b"alerts/#")
        for number, qos in enumerate((0, 0, 1, 0, 0, 0, 2, 1, 0, 1, 0, 0)):
            broker.core.router.publish(b"alerts/a", b"%d" % number, qos)
        await receiver.count(12)
        assert bodies(receiver) == numbered(12)
        sequences = [int(one.headers["amqtt-sequence"]) for one in receiver.requests]
        assert sequences == sorted(sequences)
        assert await broker.store.check() == []


@pytest.mark.parametrize("qos0", [None, True])
async def test_a_burst_beyond_the_outbox_arrives_whole(qos0):
    async with webhook(qos0=qos0, outstanding=10) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *numbered(200), qos=0)
        answers.set()
        await receiver.count(200)
        assert sorted(bodies(receiver)) == sorted(numbered(200))
        assert broker.core.metrics.dropped_qos0 == 0


async def test_each_request_has_its_own_ids_across_sinks_and_restarts():
    async with answering() as receiver:
        async with running(sinks=hook(receiver) + hook(receiver, name="second")) as broker:
            for count in (8, 16):
                await publish(broker, b"a", b"b", b"c", qos=0)
                await publish(broker, b"stored")
                await receiver.count(count)
                broker.clock.advance(ms=1)
                await broker.restart()
        assert len({int(one.headers["amqtt-message-id"]) for one in receiver.requests}) == 16
        assert len({one.event_id for one in receiver.requests if one.body != b"stored"}) == 12


async def test_the_default_writes_nothing_to_the_outbox():
    async with webhook() as (broker, _):
        await publish(broker, *numbered(5), qos=0)
        await until(lambda: sink(broker).metrics.done == 5)
        assert await broker.store.outbox.backlog() == []


async def test_the_option_false_forwards_only_stored_messages():
    async with webhook(workers=1, qos0=False) as (broker, receiver):
        await publish(broker, b"reading", qos=0)
        await publish(broker, b"alarm")
        await done(broker, 1)
        assert bodies(receiver) == [b"alarm"]


async def test_a_stored_message_has_a_worker_of_its_own_and_overtakes_the_buffer():
    async with webhook() as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *numbered(50), qos=0)
        await receiver.count(3)
        await publish(broker, b"alarm")
        assert (await receiver.count(4))[3].body == b"alarm"
        answers.set()
        requests = await receiver.count(51)
        highest = max(requests, key=lambda one: int(one.headers["amqtt-sequence"]))
        assert highest.body == b"alarm"
        assert {one.headers["amqtt-sequence"] for one in requests if one is not highest} == {"0"}


@pytest.mark.parametrize("alarms", [1, 5])
async def test_with_one_worker_stored_messages_wait_for_one_request_and_drop_nothing(alarms):
    async with webhook(workers=1) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *numbered(5), qos=0)
        await publish(broker, *[b"alarm"] * alarms)
        await until(lambda: sink(broker).dispatcher.leased)
        answers.set()
        requests = await receiver.count(5 + alarms)
        assert [body for body in bodies(receiver) if body != b"alarm"] == numbered(5)
        assert bodies(receiver)[1] == b"alarm"
        assert bodies(receiver)[: alarms + 2].count(b"alarm") == alarms
        assert {one.headers["amqtt-sequence"] for one in requests if one.body != b"alarm"} == {"0"}


async def test_one_worker_that_keeps_up_keeps_the_order_of_a_topic():
    async with webhook(workers=1) as (broker, receiver):
        answers = stall(receiver)
        for number, qos in enumerate((1, 0, 2)):
            await publish(broker, b"%d" % number, qos=qos)
        await until(lambda: sink(broker).dispatcher.leased == 2)
        answers.set()
        await receiver.count(3)
        assert bodies(receiver) == numbered(3)


async def test_with_one_worker_no_older_value_follows_a_retained_message():
    async with webhook(workers=1) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *numbered(5), qos=0, retain=True)
        await publish(broker, b"other", qos=0, topic=b"alerts/b")
        await publish(broker, b"latest", retain=True)
        await until(lambda: sink(broker).dispatcher.leased)
        answers.set()
        await receiver.count(3)
        assert bodies(receiver) == [b"0", b"latest", b"other"]
        assert sink(broker).metrics.dropped_qos0 == 4


async def test_a_full_buffer_drops_its_oldest_messages_and_says_so(caplog):
    async with webhook(limits={"max_queued_bytes": 35_000}, workers=1) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *(one.ljust(10_000) for one in numbered(10)), qos=0)
        assert (sink(broker).trouble, sink(broker).dispatcher.in_memory) == (FULL, 4)
        answers.set()
        await receiver.count(4)
        assert [one.strip() for one in bodies(receiver)] == [b"0", b"7", b"8", b"9"]
        assert sink(broker).metrics.dropped_qos0 == broker.core.metrics.dropped_qos0 == 6
        assert caplog.text.count("sink 'alerts' drops QoS 0 messages") == 1
        await until(lambda: not sink(broker).trouble)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("status", [400, 500, 502])
async def test_a_failed_message_is_not_repeated_and_blocks_no_other(status, workers):
    async with webhook(workers=workers) as (broker, receiver):
        receiver.decide = lambda request: Answer(status if request.body == b"bad" else 204)
        await publish(broker, b"bad", *numbered(10), qos=0)
        await until(lambda: not sink(broker).dispatcher.in_memory)
        assert sorted(bodies(receiver)) == [*numbered(10), b"bad"]
        assert (sink(broker).metrics.dropped_qos0, await dead_letters(broker)) == (1, [])


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("status", [403, 404, 503])
async def test_a_message_that_alone_is_refused_blocks_no_other_topic_and_is_dropped(
    status, workers
):
    async with webhook(workers=workers) as (broker, receiver):
        receiver.decide = lambda request: Answer(status if request.body == b"bad" else 204)
        await publish(broker, b"bad", qos=0)
        for count in range(1, OVERTAKEN_MAX + 2):
            await at_rest(broker)
            await publish(broker, b"other", qos=0, topic=b"alerts/b")
            await until(lambda count=count: sink(broker).metrics.done == count)
            await advance(broker, ms=1000)
        await until(lambda: not sink(broker).dispatcher.in_memory)
        assert (sink(broker).metrics.dropped_qos0, sink(broker).trouble) == (1, "")


@pytest.mark.thorough
@pytest.mark.parametrize(("workers", "topics"), [(1, 1), (4, 1), (4, 30)])
@pytest.mark.parametrize("status", [302, 401, 404, 429, 503])
async def test_an_endpoint_that_refuses_all_loses_nothing_and_is_reported(status, workers, topics):
    async with webhook(workers=workers) as (broker, receiver):
        await publish(broker, b"before", qos=0)
        await until(lambda: sink(broker).metrics.done)
        receiver.default = Answer(status)
        for number, payload in enumerate(numbered(30)):
            await publish(broker, payload, qos=0, topic=b"alerts/%d" % (number % topics))
        await seconds(broker, 1)
        assert sink(broker).trouble == f"HTTP {status}"
        before = len(receiver.requests)
        await seconds(broker, 40)
        refused = len(receiver.requests)
        assert 40 <= refused - before <= 80
        receiver.default = Answer()
        await advance(broker, ms=1000)
        await until(lambda: not sink(broker).dispatcher.in_memory)
        accepted = bodies(receiver)[refused:]
        assert (accepted if workers == 1 else sorted(accepted, key=int)) == numbered(30)
        assert (sink(broker).metrics.dropped_qos0, sink(broker).trouble) == (0, "")


async def test_refused_messages_count_towards_the_limit_of_the_buffer():
    async with webhook(limits={"max_queued_bytes": 35_000}) as (broker, receiver):
        receiver.default = Answer(401)
        for payload in numbered(10):
            await publish(broker, payload.ljust(10_000), qos=0)
            await at_rest(broker)
            await advance(broker, ms=1000)
            await at_rest(broker)
        assert (sink(broker).dispatcher.in_memory, sink(broker).metrics.dropped_qos0) == (3, 7)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("status", [400, 404, 429, 500, 503])
async def test_a_topic_that_always_fails_blocks_no_other(status, workers):
    async with webhook(workers=workers) as (broker, receiver):
        receiver.decide = lambda request: Answer(status if request.body == b"bad" else 204)
        await publish(broker, *[b"bad"] * 100, qos=0, topic=b"alerts/bad")
        await publish(broker, *numbered(10), qos=0)
        await until(lambda: sink(broker).metrics.done == 10)


@pytest.mark.parametrize(("topics", "lost"), [(1, 5), (100, OUTAGE_TOPICS)])
async def test_an_outage_behind_a_proxy_costs_few_messages(topics, lost):
    async with webhook(workers=1) as (broker, receiver):
        receiver.default = Answer(502)
        for number in range(100):
            await publish(broker, b"reading", qos=0, topic=b"alerts/%d" % (number % topics))
        await seconds(broker, 3)
        assert sink(broker).metrics.dropped_qos0 == lost + 3
        receiver.default = Answer()
        await advance(broker, ms=1000)
        await until(lambda: sink(broker).metrics.done == 100 - lost - 3)


async def test_messages_wait_while_the_endpoint_is_unreachable_or_throttles():
    async with webhook(workers=1) as (broker, receiver):
        await receiver.stop()
        await publish(broker, *numbered(5), qos=0)
        assert await until(lambda: sink(broker).trouble) == "no connection"
        receiver.answers.append(Answer(429, {"retry-after": "30"}))
        await receiver.start()
        for ms in (1000, 29_000):
            await advance(broker, ms=ms)
            await at_rest(broker)
            assert bodies(receiver) == [b"0"]
        await advance(broker, ms=1000)
        await receiver.count(6)
        assert bodies(receiver)[1:] == numbered(5)


@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("refusal", [Answer(429), Answer(503, {"retry-after": "1"})])
async def test_a_stored_message_that_qos_0_has_crowded_out_goes_first(refusal, workers):
    async with webhook(workers=workers) as (broker, receiver):
        await publish(broker, b"accepted", qos=0)
        await receiver.count(1)
        await at_rest(broker)
        accepting, receiver.default = receiver.default, refusal
        await publish(broker, *numbered(20), topic=b"alerts/readings", qos=0)
        await until(lambda: len(receiver.requests) > 1)
        await at_rest(broker)
        await publish(broker, b"alarm")
        await until(lambda: sink(broker).metrics.released)
        receiver.default, refused = accepting, len(receiver.requests)
        await advance(broker, ms=1000)
        await receiver.count(refused + 21)
        assert (bodies(receiver)[refused], receiver.requests[refused].attempt) == (b"alarm", 1)


async def test_a_503_beside_qos_0_costs_a_stored_message_no_attempt_and_no_pause():
    async with webhook() as (broker, receiver):
        await publish(broker, b"reading", qos=0)
        await receiver.count(1)
        await at_rest(broker)
        receiver.answers += [Answer(503)] * 3
        await publish(broker, b"alarm")
        await receiver.count(5)
        await publish(broker, b"next reading", qos=0)
        await receiver.count(6)
        assert {one.attempt for one in receiver.requests} == {1}
        assert bodies(receiver) == [b"reading", *[b"alarm"] * 4, b"next reading"]


@pytest.mark.thorough
@pytest.mark.parametrize("bad_readings", [0, 100])
async def test_a_stored_message_that_always_gets_503_uses_up_its_attempts(bad_readings):
    async with webhook(retry=(1, 1)) as (broker, receiver):
        receiver.decide = lambda request: Answer(503 if request.body == b"bad" else 204)
        await publish(broker, *[b"bad"] * bad_readings, qos=0, topic=b"alerts/bad")
        await at_rest(broker)
        await publish(broker, b"reading", qos=0)
        await at_rest(broker)
        await publish(broker, b"bad")
        for _ in range(8):
            await publish(broker, b"reading", qos=0)
            await run_for(broker, 1)
        assert sink(broker).metrics.dead == 1


async def test_a_topic_has_one_request_at_a_time_and_other_topics_do_not_wait():
    async with webhook() as (broker, receiver):
        receiver.answers.append(first := Answer(stall=asyncio.Event()))
        await publish(broker, *numbered(5), qos=0)
        await receiver.count(1)
        await publish(broker, b"other", qos=0, topic=b"alerts/b")
        await until(lambda: sink(broker).metrics.done)
        assert bodies(receiver) == [b"0", b"other"]
        first.stall.set()
        await receiver.count(6)
        assert bodies(receiver)[2:] == numbered(5)[1:]


async def test_with_one_worker_no_refused_value_follows_a_retained_message():
    async with webhook(workers=1) as (broker, receiver):
        receiver.decide = lambda request: Answer(503 if request.body == b"old" else 204)
        await publish(broker, b"old", qos=0, retain=True)
        await at_rest(broker)
        refused = len(receiver.requests)
        await publish(broker, b"new", retain=True)
        await done(broker, 1)
        await seconds(broker, 2)
        assert bodies(receiver)[refused - 1 :] == [b"old", b"new"]


async def test_a_reading_does_not_overtake_a_stored_message_that_is_not_claimed_yet():
    async with webhook(workers=1, outstanding=1) as (broker, receiver):
        await publish(broker, *numbered(5))
        await publish(broker, b"reading", qos=0)
        await receiver.count(6)
        assert bodies(receiver) == [*numbered(5), b"reading"]


async def test_the_log_has_the_count_of_all_drops(caplog):
    async with webhook(workers=1) as (broker, receiver):
        receiver.default = Answer(400)
        await publish(broker, *numbered(3), qos=0)
        await until(lambda: sink(broker).metrics.dropped_qos0 == 3)
        await advance(broker, ms=60_000)
        assert "(3 so far)" in caplog.text
        await publish(broker, b"last", qos=0)
        await until(lambda: sink(broker).metrics.dropped_qos0 == 4)
    assert "(4 so far)" in caplog.text


async def test_the_backlog_the_metrics_and_trace_know_of_qos_0():
    async with webhook(workers=1) as (broker, receiver):
        await broker.offline_session(b"offline", b"alerts/#")  # so that trace finds the messages
        receiver.answers.append(Answer(400))
        answers = stall(receiver)
        await publish(broker, *numbered(5), qos=0)
        await receiver.count(2)
        assert [row["backlog"] for row in await outbox_backlog(broker.core)] == [4]
        metrics, _ = await exposition(broker.core, "", {})
        assert b'amqtt_durable_sink_dropped_qos0_total{sink="alerts"} 1.0' in metrics
        rows = (await trace(broker.core, topic="alerts/a"))["subscribers"]
        assert sorted(row["outcome"] for row in rows) == ["delivered or given up", "waits"]
        answers.set()


async def test_an_expired_message_is_not_sent():
    async with webhook(workers=1) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, b"first", b"late", qos=0, expires_ms=broker.clock.now_ms() + 1000)
        await publish(broker, b"last", qos=0)
        await receiver.count(1)
        await advance(broker, ms=1000)
        answers.set()
        await receiver.count(2)
        assert (bodies(receiver), sink(broker).metrics.expired) == ([b"first", b"last"], 1)


async def test_a_stop_sends_the_buffer_first(monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.sink.GRACE_S", 60)
    async with webhook(workers=1) as (broker, receiver):
        await publish(broker, *numbered(20), qos=0)
        await broker.restart()
        assert bodies(receiver) == numbered(20)


async def test_a_stop_uses_all_workers_for_a_topic_that_is_behind(monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.sink.GRACE_S", 60)
    async with webhook(workers=4) as (broker, receiver):
        answers = stall(receiver)
        await publish(broker, *numbered(8), qos=0)
        await receiver.count(1)
        await advance(broker, ms=1000)
        assert sink(broker).dispatcher._qos0_policy.sending == 1
        restart = asyncio.create_task(broker.restart())
        await receiver.count(4)
        answers.set()
        await restart
        assert sorted(bodies(receiver)) == numbered(8)


async def test_a_stop_keeps_the_order_of_a_topic_that_is_not_behind(monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.sink.GRACE_S", 60)
    async with webhook(workers=4) as (broker, receiver):
        answers, dispatcher = stall(receiver), sink(broker).dispatcher
        await publish(broker, *numbered(8), qos=0)
        await receiver.count(1)
        restart = asyncio.create_task(broker.restart())
        await until(lambda: dispatcher._is_stopping)
        assert dispatcher._qos0_policy.sending == 1
        answers.set()
        await restart
        assert bodies(receiver) == numbered(8)


async def test_a_stop_counts_what_it_cannot_send(monkeypatch):
    monkeypatch.setattr("broker_ext.sinks.sink.GRACE_S", 0.01)
    async with webhook() as (broker, receiver):
        answers, metrics = stall(receiver), sink(broker).metrics
        await publish(broker, *numbered(20), qos=0)
        await receiver.count(3)
        await broker.restart()
        answers.set()
        assert metrics.dropped_qos0 == 20


async def test_the_option_true_retries_across_a_restart_and_keeps_dead_letters(backend):
    async with webhook(backend, qos0=True, workers=1) as (broker, receiver):
        receiver.answers += Answer(500), Answer(400)
        await publish(broker, b"retried", b"rejected", qos=0)
        await until(lambda: sink(broker).metrics.dead)
        await broker.restart()
        await advance(broker, ms=60_000)
        await done(broker, 1)
        first, _, second = receiver.requests
        assert (second.body, second.attempt, second.event_id) == (b"retried", 2, first.event_id)
        assert (await backlog(broker)).dead == 1


async def test_with_the_option_true_a_failed_write_drops_qos_0_and_repeats_nothing():
    async with webhook(qos0=True) as (broker, receiver):
        await publish(broker, b"before")
        await done(broker, 1)
        broker.store.fail_submit(StoreUnavailable("test"))
        broker.core.router.publish(b"alerts/a", b"lost", 0)
        await publish(broker, b"after")
        await until(lambda: sink(broker).cursor.pump() or len(receiver.requests) > 1)
        await done(broker, 2)
        assert bodies(receiver) == [b"before", b"after"]
        assert broker.core.metrics.dropped_qos0 == 1


@asynccontextmanager
async def bridge_sink(monkeypatch, **options):
    monkeypatch.setattr(bridge, "BACK_OFF_S", (0.01, 0.05))
    async with scripted() as remote:
        where = {"host": "127.0.0.1", "port": remote.port}
        settings = BridgeSettings(name="alerts", filters=("alerts/#",), **where, **options)
        async with running(sinks=(settings,)) as broker:
            yield broker, remote


async def test_a_bridge_sink_keeps_the_order_of_each_qos_through_an_outage(monkeypatch):
    async with bridge_sink(monkeypatch) as (broker, remote):
        await remote.stop()
        await until(lambda: sink(broker).trouble)
        for number in range(300):
            broker.core.router.publish(b"alerts/a", b"%d" % number, int(number % 7 == 3))
        await remote.start()
        await remote.until(lambda r: len(r.taken) == 300)

        def is_qos0(payload):
            return int(payload) % 7 != 3

        assert sorted(remote.payloads(), key=is_qos0) == sorted(numbered(300), key=is_qos0)


@pytest.mark.parametrize(("qos0", "qos"), [(None, 0), (True, 1)])
async def test_a_bridge_sink_raises_qos_0_only_for_the_outbox(monkeypatch, qos0, qos):
    async with bridge_sink(monkeypatch, qos0=qos0) as (broker, remote):
        await publish(broker, *numbered(300), qos=0)
        await until(lambda: sink(broker).metrics.done == 300)
        assert [(one.payload, one.qos) for one in remote.seen] == [(n, qos) for n in numbered(300)]


@pytest.mark.parametrize(("size", "ahead"), [(10, 19), (100_000, 3)])
async def test_a_stored_message_follows_little_qos_0_on_a_slow_link(monkeypatch, size, ahead):
    async with bridge_sink(monkeypatch, inflight=20) as (broker, remote):
        await until(lambda: sink(broker).sender.is_ready)
        (peer,) = remote.peers
        peer.transport.pause_reading()
        await publish(broker, *[bytes(size)] * 50, qos=0)
        await publish(broker, b"alarm", topic=b"alerts/alarm")
        await until(lambda: sink(broker).dispatcher.leased)
        assert sink(broker).metrics.done == 0
        peer.transport.resume_reading()
        await remote.until(lambda r: len(r.taken) == 51)
        assert remote.payloads().index(b"alarm") == ahead


async def test_a_bridge_sink_resends_no_qos_0_message_after_a_lost_connection(monkeypatch):
    async with bridge_sink(monkeypatch, inflight=1) as (broker, remote):
        remote.decide = lambda packet: "drop" if packet.payload == b"bad" else 0
        await publish(broker, b"bad", b"reading", qos=0)
        await publish(broker, b"alarm")
        await done(broker, 1)
        await until(lambda: not sink(broker).dispatcher.in_memory)
        assert sorted(one.payload for one in remote.seen) == [b"alarm", b"bad", b"reading"]
