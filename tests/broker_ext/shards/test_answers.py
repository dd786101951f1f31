"""A handler on shard 0 answers clients of other shards with ``message.publish``."""

import pytest

from broker_ext.inline.publish_checks import encode_command, encode_output
from tests.broker_ext.inline.programs import add, idle
from tests.broker_ext.shards.in_process import sharded

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize("batch", [None, 10])
async def test_only_a_call_that_succeeds_answers_a_client_of_another_shard(
    tmp_path, monkeypatch, batch
):
    async def relay(argument):
        for message in argument if batch else [argument]:
            message.publish("out", message.payload + b" first")
            message.publish("out", b"%d second" % int(message.payload))

    monkeypatch.chdir(tmp_path)
    async with sharded(tmp_path) as shards:
        device = await shards.subscriber(1, b"out")
        await add(shards[0], relay, batch=batch, reject_on=ValueError)
        await (await shards.connect(1)).deliver(b"s/1", b"1", b"bad", b"2")
        assert await device.payloads(4) == [b"1 first", b"1 second", b"2 first", b"2 second"]
        await idle(shards[0])
        await shards.settle()
        await device.quiet()


async def test_a_shard_refuses_a_delay_and_has_nothing_to_cancel(tmp_path):
    async with sharded(tmp_path) as shards:
        publisher = shards[0].core.publisher
        with pytest.raises(ValueError, match="delay cannot be used with shards"):
            await publisher.publish(encode_output("out", "close", delay=1))
        assert not await publisher.cancel("a")
        with pytest.raises(ValueError, match="send cannot be used with shards"):
            await publisher.publish(encode_command("door", "open", expiry=60))


async def test_a_typed_handler_gets_the_readings_of_another_shard(tmp_path, monkeypatch):
    async def double(message):
        message.publish(f"out/{message.params['room']}", 2 * message.data)

    monkeypatch.chdir(tmp_path)
    async with sharded(tmp_path) as shards:
        device = await shards.subscriber(1, b"out/hall")
        await add(shards[0], double, filters=["s/{room}"], payload=int)
        await (await shards.connect(1)).deliver(b"s/hall", b"1", b"bad", b"2")
        assert await device.payloads(2) == [b"2", b"4"]
