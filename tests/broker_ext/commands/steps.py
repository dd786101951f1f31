"""What the tests of commands share. The brokers have a manual clock."""

from broker_ext.inline.publish_checks import encode_command, encode_output


async def send(broker, name="a", payload=None, device="door", **options):
    options = {"id": name, "expiry": "1h"} | options
    output = encode_command(device, name if payload is None else payload, **options)
    await broker.core.publisher.publish(output)


async def publish(broker, payload, topic="cmd/door", **options):
    await broker.core.publisher.publish(encode_output(topic, payload, **options))


async def found(broker, name="a", wait_s=0, *, for_reply=False):
    return await broker.core.publisher.command_status(name, wait_s, for_reply=for_reply)


async def status(broker, name="a"):
    return str(await found(broker, name))


async def outcome(broker, name="a"):
    return str(await found(broker, name, 60))


async def cancel(broker, name="a"):
    return await broker.core.publisher.cancel(name, is_command=True)


async def after(broker, seconds=0):
    broker.clock.advance(ms=round(seconds * 1000))
    await broker.core.commands.look()
    await broker.core.commands.sweep()
    await broker.settled()
