"""With a topic plugin, too, a reloaded ACL applies from the next message."""

import asyncio

import pytest
from amqtt.contexts import Action
from amqtt.plugins.base import BaseTopicPlugin

from broker_ext.wire import Property, Puback
from tests.broker_ext.access.deployment import deployed, write
from tests.broker_ext.plugin.auth_plugins import properties
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

READS_NOTHING = "pattern write #\n"
READS_ALL = "pattern readwrite #\n"


class Gate(BaseTopicPlugin):
    """Allows everything, but lets the check of a delivery wait until ``is_open`` is set."""

    def __init__(self, context):
        super().__init__(context)
        self.is_open = asyncio.Event()
        self.is_open.set()
        self.deliveries = 0

    async def topic_filtering(self, *, action, **_):
        if action is Action.RECEIVE:
            self.deliveries += 1
            await self.is_open.wait()
        return True


@pytest.fixture
async def broker():
    write("acl", READS_ALL)
    access = {"acl_file": "acl", "allow_anonymous": True}
    async with deployed(access=access, plugins={f"{__name__}.Gate": {}}) as broker:
        broker.gate = broker.broker.plugins_manager.get_plugin("Gate")
        yield broker


async def two_backlogs(broker):
    options = {"version": 5, "properties": properties((Property.RECEIVE_MAXIMUM, 1))}
    worker = await broker.subscriber(b"worker", b"$share/g/jobs", b"news", clean=True, **options)
    for number in range(20):
        broker.core.router.publish((b"jobs", b"news")[number % 2], b"%d" % number, 1)
    return worker


async def revoke(broker):
    write("acl", READS_NOTHING)
    await broker.reload()


@pytest.mark.parametrize("received", range(4))
async def test_a_member_with_two_backlogs_gets_nothing_after_its_right_has_ended(broker, received):
    worker = await two_backlogs(broker)
    for _ in range(received):
        await worker.publishes(1)
    (last,) = await worker.publishes(1, ack=False)
    await revoke(broker)
    worker.send(Puback(last.packet_id))
    await until(
        lambda: broker.core.metrics.forbidden or broker.core.metrics.delivered > received + 1
    )
    await worker.quiet()


async def test_a_member_with_two_backlogs_needs_one_check_for_each_message(broker):
    worker = await two_backlogs(broker)
    before = broker.gate.deliveries
    numbers = [int(payload) for payload in await worker.payloads(20)]
    assert sorted(numbers, key=lambda number: number % 2) == [*range(0, 20, 2), *range(1, 20, 2)]
    assert broker.gate.deliveries - before == 20


async def test_a_reload_during_a_slow_check_applies_to_that_message(broker):
    device = await broker.subscriber(b"device", b"news")
    broker.gate.is_open.clear()
    broker.core.router.publish(b"news", b"", 1)
    await until(lambda: broker.gate.deliveries)
    await revoke(broker)
    broker.gate.is_open.set()
    await until(lambda: broker.core.losses.denied or broker.core.metrics.delivered)
    await device.quiet()


async def test_a_permission_does_not_wait_for_a_full_socket(broker):
    device = await broker.subscriber(b"device", b"news")
    session = broker.core.registry.owners[b"device"]
    broker.gate.is_open.clear()
    broker.core.router.publish(b"news", b"", 1)
    await until(lambda: broker.gate.deliveries)
    session.peer.pause_writing()
    broker.gate.is_open.set()
    await until(lambda: not session.subscriber.sender.authorizer.is_asking)
    await revoke(broker)
    session.peer.resume_writing()
    await device.quiet()
