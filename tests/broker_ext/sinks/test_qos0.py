"""A webhook sends QoS 0 messages only with `qos0: true`, and otherwise logs that it skips them.

`answering` runs the HTTP endpoint of a webhook. `done` waits until the sink has delivered a number
of messages.
"""

from storage.api.errors import StoreUnavailable
from tests.broker_ext.sinks.receiver import answering
from tests.broker_ext.sinks.steps import done, publish, sink
from tests.broker_ext.sinks.webhooks import bodies, hook
from tests.support.mqtt import running
from tests.support.waiting import until


async def test_qos_0_is_sent_in_order_with_unique_webhook_ids(backend):
    async with (
        answering() as receiver,
        running(backend, sinks=hook(receiver, workers=1, qos0=True)) as broker,
    ):
        await broker.offline_session(b"offline", b"alerts/#")
        for number, qos in enumerate((0, 0, 1, 0)):
            await publish(broker, b"%d" % number, qos=qos)
        await done(broker, 4)
        assert bodies(receiver) == [b"0", b"1", b"2", b"3"]
        assert len({request.headers["webhook-id"] for request in receiver.requests}) == 4
        assert await broker.store.check() == []


async def test_qos_0_is_dropped_when_the_outbox_is_full():
    async with (
        answering() as receiver,
        running(sinks=hook(receiver, workers=1, qos0=True, outstanding=2)) as broker,
    ):
        for number, qos in enumerate((0, 1, 0, 1, 0)):
            broker.core.router.publish(b"alerts/a", b"%d" % number, qos)
        await done(broker, 3)
        assert bodies(receiver) == [b"0", b"1", b"3"]
        assert broker.core.metrics.dropped_qos0 == 2


async def test_a_failed_write_drops_qos_0_and_repeats_nothing():
    async with answering() as receiver, running(sinks=hook(receiver, qos0=True)) as broker:
        await publish(broker, b"before")
        await done(broker, 1)
        broker.store.fail_submit(StoreUnavailable("test"))
        broker.core.router.publish(b"alerts/a", b"lost", 0)
        await publish(broker, b"after")
        await until(lambda: sink(broker).cursor.pump() or len(receiver.requests) > 1)
        await done(broker, 2)
        assert bodies(receiver) == [b"before", b"after"]
        assert broker.core.metrics.dropped_qos0 == 1


async def test_without_the_option_the_first_skipped_message_is_logged(caplog):
    async with answering() as receiver, running(sinks=hook(receiver)) as broker:
        await publish(broker, b"secret", b"secret", qos=0)
        (line,) = [one for one in caplog.messages if "QoS 0" in one]
        assert "'alerts/a'" in line
        assert "qos0: true" in line
        assert "secret" not in line
