"""``max_delivery_attempts`` frees a device that hangs up at a PUBREL after its reboot."""

import pytest

from broker_ext.wire import Pubcomp, Publish, Pubrec, Pubrel
from tests.support.mqtt import publisher, running


async def leave_after_pubrec(device):
    device.send(Pubrec((await device.next(Publish)).packet_id))
    await device.next(Pubrel)
    await device.cut()


async def hang_up_at_pubrel(broker):
    device = await broker.connect(b"boiler")
    await device.next(Pubrel)
    await device.next(Publish)
    await device.cut()


async def queue_a_command_behind_a_pubrel(broker, alarms=b"alarms"):
    backend = await publisher(broker)
    device = await broker.subscriber(b"boiler", (alarms, 2), b"cmd")
    await backend.deliver(b"alarms", b"hot", qos=2)
    await leave_after_pubrec(device)
    await backend.deliver(b"cmd", b"off")


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("alarms", [b"alarms", b"$share/boilers/alarms"])
async def test_the_pubrel_is_given_up_and_the_next_command_arrives(disk, alarms, restarts, caplog):
    async with running(disk, max_delivery_attempts=2) as broker:
        await queue_a_command_behind_a_pubrel(broker, alarms)
        for _ in range(2):
            await hang_up_at_pubrel(broker)
            if restarts:
                await broker.restart()
        device = await broker.connect(b"boiler")
        assert (await device.next(Publish)).payload == b"off"
        await device.quiet()
    assert "PUBREL 1 was not answered in 2 attempts" in caplog.text


async def test_without_the_option_the_pubrel_stays_and_problems_names_it():
    async with running() as broker:
        await queue_a_command_behind_a_pubrel(broker)
        for _ in range(4):
            await hang_up_at_pubrel(broker)
        problems = broker.core.events.problems
        (problem,) = problems.of("boiler", broker.clock.now_ms(), is_online=False)
        assert "the same PUBREL" in problem.text


async def test_neither_the_publish_nor_the_first_pubrel_uses_up_an_attempt_of_the_pubrel():
    """Paho passes a message to the program only at its PUBREL."""
    async with running(max_delivery_attempts=2) as broker:
        device = await broker.subscriber(b"boiler", (b"alarms", 2))
        await (await publisher(broker)).deliver(b"alarms", b"hot", qos=2)
        await device.next(Publish)
        await device.cut()
        await leave_after_pubrec(await broker.connect(b"boiler"))
        for _ in range(2):
            device = await broker.connect(b"boiler")
            await device.next(Pubrel)
            await device.cut()


async def test_a_poison_message_behind_an_answered_pubrel_is_still_given_up():
    async with running(max_delivery_attempts=1) as broker:
        await queue_a_command_behind_a_pubrel(broker)
        device = await broker.connect(b"boiler")
        device.send(Pubcomp((await device.next(Pubrel)).packet_id))
        await device.next(Publish)
        await device.disconnect()
        device = await broker.connect(b"boiler")
        await (await publisher(broker)).deliver(b"cmd", b"on")
        assert await device.payloads(1) == [b"on"]
