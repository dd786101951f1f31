"""A new sink with `start: earliest` does not harm sessions that have the same filter.

Such a sink starts at the beginning of the history, where compaction may have deleted superseded
messages. These deletions must not count as a loss for the sessions. `answering` runs the HTTP
endpoint of a webhook. `done` waits until the sink has delivered a number of messages.
"""

from broker_ext.config.filters import FilterRule
from tests.broker_ext.sinks.receiver import answering
from tests.broker_ext.sinks.steps import done, publish
from tests.broker_ext.sinks.webhooks import bodies, hook
from tests.support.mqtt import running
from tests.support.retention import run_retention


async def test_a_new_sink_resets_no_session_for_superseded_messages(disk):
    latest = {"filters": (FilterRule(b"alerts/#", keep_latest=True),)}
    async with answering() as receiver, running(disk, **latest) as broker:
        await broker.offline_session(b"other", b"commands")
        await publish(broker, b"keeps the floor low", topic=b"commands")
        await broker.offline_session(b"device", b"alerts/#")
        await publish(broker, b"old")
        await publish(broker, b"new")
        broker.clock.advance(ms=60_000)
        await run_retention(broker.core)
        assert await broker.history() == [b"keeps the floor low", b"new"]
        await broker.restart(sinks=hook(receiver, start="earliest"), **latest)
        await done(broker, 1)
        assert bodies(receiver) == [b"new"]
        device = await broker.connect(b"device")
        assert device.connack.session_present
        assert await device.payloads(1) == [b"new"]
