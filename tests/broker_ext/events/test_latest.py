"""``keep: latest`` after a restart, when only the store knows what is superseded."""

from broker_ext.config.filters import FilterRule
from tests.broker_ext.events.backend import OPTIONS, listen, receipts, send
from tests.broker_ext.events.test_receipts import compact
from tests.broker_ext.mqtt import running


async def test_command_that_is_deleted_with_its_successor_while_it_is_read(files, monkeypatch):
    async with running(
        files, **OPTIONS, filters=(FilterRule(b"cmd/#", keep_latest=True),)
    ) as broker:
        await listen(broker)
        await broker.sleeper(b"dev", b"cmd/+")
        await send(broker, b"cmd/dev", b"old")
        await send(broker, b"cmd/dev", b"new", expiry=5)
        await send(broker, b"cmd/last", b"last")
        await broker.restart()
        newest = broker.core.store.newest

        async def after_a_compaction(*args, **options):
            await compact(broker, 10)
            return await newest(*args, **options)

        monkeypatch.setattr(broker.core.store, "newest", after_a_compaction)
        device = await broker.connect(b"dev")
        assert await device.payloads(1) == [b"last"]
        assert ("dev", b"old", "superseded") in await receipts(broker)
