"""What connections cost, counted in executed lines of Python.

The fixture ``no_listeners`` removes the test plugin's event handlers, which would force packets
onto the slow path.
"""

import asyncio

import pytest

from broker_ext.wire import Publish, encode
from tests.support import mqtt
from tests.support.amqtt_broker import ACL_PLUGIN, ANONYMOUS, SYS_PLUGIN, running
from tests.support.costs import Steps

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("no_listeners")]


class AllSteps(Steps):
    """Also counts the steps of amqtt and asyncio."""

    def _call(self, *_):
        return self._line


async def test_idle_connections_cost_nothing_until_their_keep_alive_is_over():
    async with mqtt.running() as broker:
        connection_set, clock = broker.core.connection_set, broker.clock

        def steps_of_a_minute():
            connection_set.check_deadlines(clock.monotonic())
            with Steps() as steps:
                for _ in range(120):
                    clock.advance(ms=500)
                    connection_set.check_deadlines(clock.monotonic())
            return steps.count

        alone = steps_of_a_minute()
        for _ in range(50):
            await broker.connect(keep_alive=60, clean=True)
        assert steps_of_a_minute() == alone
        steps_of_a_minute()
        assert [end for _, end in broker.ends] == ["keep alive"] * 50


async def test_amqtts_session_monitor_does_not_look_at_connected_clients(tmp_path):
    async with running(tmp_path) as broker:

        async def steps_of_a_sweep():
            monitor = broker.broker._session_monitor()
            with AllSteps() as steps:
                monitor.send(None)  # up to its first sleep
            monitor.close()
            return steps.count

        alone = await steps_of_a_sweep()
        for n in range(50):
            await broker.connect(b"%d" % n, clean=True)
        assert await steps_of_a_sweep() < alone + 50


async def test_a_disconnect_does_not_depend_on_the_other_clients_of_its_filter(tmp_path):
    async def steps_of_one(clients):
        async with running(tmp_path / str(clients)) as broker:
            for n in range(clients):
                await broker.subscriber(b"%d" % n, b"fleet/all", clean=True)
            with Steps() as steps:
                for n in range(clients):
                    await broker.broker._cleanup_session(str(n))
            assert not broker.core.registry.owners
            assert not broker.context.subscriptions
            return steps.count / clients

    assert await steps_of_one(300) < 1.15 * await steps_of_one(20)


@pytest.mark.parametrize(
    "plugin",
    [
        {ACL_PLUGIN: {"publish_acl": {"anonymous": ["f/#"]}, "acl": {"anonymous": ["f/#"]}}},
        {SYS_PLUGIN: {}},
    ],
    ids=["acl", "sys"],
)
async def test_amqtts_acl_and_sys_plugins_add_little_to_a_message(tmp_path, plugin):
    async def steps_of_messages(plugins):
        async with running(tmp_path / str(len(plugins)), plugins=ANONYMOUS | plugins) as broker:
            reader = await broker.subscriber(b"reader", b"f/#", clean=True)
            await broker.connect(b"device", clean=True)
            device = broker.core.registry.owners[b"device"].peer
            packet = encode(Publish(2, b"f/1", 1, b"x"))
            counts = []
            for _ in range(50):
                with AllSteps() as steps:
                    device.data_received(packet)
                    await asyncio.sleep(0)
                counts.append(steps.count)
            assert len(await reader.publishes(50)) == 50
            return min(counts)  # periodic tasks and the clients' sockets add to some counts

    assert await steps_of_messages(plugin) < 1.3 * await steps_of_messages({})
