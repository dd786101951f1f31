"""`health` warns while a sink drops QoS 0 messages or keeps them waiting, and only then."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from broker_ext.admin.health import Health
from broker_ext.bridges.sending import REJECTIONS_MAX
from broker_ext.metrics.problem_tables import RECENT_MS
from broker_ext.sinks.sink import LATE_S
from tests.broker_ext.sinks.receiver import Answer, answering
from tests.broker_ext.sinks.steps import publish, sink
from tests.broker_ext.sinks.webhooks import hook
from tests.support.mqtt import running
from tests.support.waiting import until


@asynccontextmanager
async def webhook(folder, *answers, **options):
    async def warning():
        _, health = await Health(broker.core, folder, lambda: True).ready()
        found = [one for one in health["checks"] if one["name"] == "qos0"]
        assert all(one["state"] == "warning" for one in found)
        return "".join(one["reason"] for one in found)

    async with answering(*answers) as receiver, running(sinks=hook(receiver, **options)) as broker:
        yield broker, warning


async def sent(broker):
    await until(lambda: not sink(broker).dispatcher.in_memory)


async def test_a_drop_warns_with_its_cause_until_it_is_no_longer_recent(tmp_path):
    async with webhook(tmp_path, Answer(500), Answer(), Answer(502)) as (broker, warning):
        await publish(broker, b"1", b"2", b"3", b"4", qos=0)
        await sent(broker)
        broker.clock.advance(ms=RECENT_MS - 1)
        assert await warning() == "alerts has dropped 2 QoS 0 message(s) since the start (HTTP 502)"
        broker.clock.advance(ms=1)
        assert await warning() == ""


@pytest.mark.parametrize("in_a_row", [REJECTIONS_MAX - 1, REJECTIONS_MAX])
async def test_rejections_warn_only_if_many_come_in_a_row(tmp_path, in_a_row):
    answers = 2 * [*in_a_row * [Answer(400)], Answer()]
    async with webhook(tmp_path, *answers, workers=1) as (broker, warning):
        await publish(broker, *len(answers) * [b"1"], qos=0)
        await sent(broker)
        assert sink(broker).metrics.dropped_qos0 == 2 * in_a_row
        assert bool(await warning()) == (in_a_row == REJECTIONS_MAX)


async def test_a_burst_warns_only_once_it_has_waited_long(tmp_path):
    slow = Answer(stall=asyncio.Event())
    async with webhook(tmp_path, slow, workers=1) as (broker, warning):
        await publish(broker, *50 * [b"1"], qos=0)
        broker.clock.advance(ms=1000 * LATE_S)
        assert await warning() == ""
        broker.clock.advance(ms=1)
        assert "have waited for alerts" in await warning()
        slow.stall.set()
        await sent(broker)
        assert await warning() == ""


async def test_an_outdated_retained_message_causes_no_warning(tmp_path):
    slow = Answer(stall=asyncio.Event())
    async with webhook(tmp_path, slow, workers=1) as (broker, warning):
        await publish(broker, b"1", b"2", b"3", qos=0, retain=True)
        await publish(broker, b"newest", retain=True)
        await until(lambda: sink(broker).dispatcher.leased)
        slow.stall.set()
        await sent(broker)
        assert sink(broker).metrics.dropped_qos0
        assert await warning() == ""
