"""A broker with receipts, and common steps of the receipt tests."""

import pytest

from broker_ext.wire import Properties, Property
from tests.broker_ext.events.backend import OPTIONS, assert_nothing_is_left, listen
from tests.support.mqtt import running
from tests.support.retention import run_retention

ONE_AT_A_TIME = Properties(((Property.RECEIVE_MAXIMUM, 1),))


@pytest.fixture
async def broker(request, files):
    async with running(files, **OPTIONS, **getattr(request, "param", {})) as broker:
        await listen(broker)
        yield broker
        await assert_nothing_is_left(broker)


def numbers(count):
    return [b"%d" % number for number in range(count)]


async def compact(broker, after_s):
    broker.clock.advance(ms=after_s * 1000)
    await run_retention(broker.core)
