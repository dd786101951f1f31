"""``keep: latest`` after a restart, when only the store knows what is superseded.

A command is superseded by a newer command on its topic, and must then never be sent. The store
operation ``EndStale`` reports a superseded message, but leaves it in the history. ``listen``
subscribes a backend to events. ``send`` publishes one command for each given id. ``receipts``
returns new receipts as (subscriber, command id, outcome). ``compact`` advances the clock by some
seconds, and runs compaction and limits.
"""

from broker_ext.config.filters import FilterRule
from storage.api import EndStale
from tests.broker_ext.events.backend import OPTIONS, listen, receipts, send
from tests.broker_ext.events.receipts import compact
from tests.support.mqtt import running

LATEST = (FilterRule(b"cmd/#", keep_latest=True),)


async def test_a_superseded_command_is_not_sent_if_compaction_deletes_both_values_mid_read(
    files, monkeypatch
):
    async with running(files, **OPTIONS, filters=LATEST) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/+")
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


async def test_command_stays_superseded_when_a_later_rule_is_removed_again(files):
    async with running(files, **OPTIONS) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/+")
        await send(broker, b"cmd/dev", b"old")
        old = broker.core.router.last_logged([b"cmd/+"])
        await send(broker, b"cmd/dev", b"new")
        await broker.restart(**OPTIONS, filters=LATEST)
        await broker.core.committer.apply(EndStale(superseded=[old]))  # as another reader does
        await broker.restart(**OPTIONS, filters=())
        assert await (await broker.connect(b"dev")).payloads(1) == [b"new"]
        assert ("dev", b"old", "superseded") in await receipts(broker)


async def test_a_command_superseded_before_the_rule_was_removed_is_not_sent(files):
    async with running(files, **OPTIONS, filters=LATEST) as broker:
        await listen(broker)
        await broker.offline_session(b"dev", b"cmd/+")
        await send(broker, b"cmd/dev", b"old")
        await send(broker, b"cmd/dev", b"new")
        await broker.restart(**OPTIONS, filters=())
        await send(broker, b"cmd/other", b"1")
        await send(broker, b"cmd/other", b"2")
        device = await broker.connect(b"dev")
        assert await device.payloads(3) == [b"new", b"1", b"2"]
        assert ("dev", b"old", "superseded") in await receipts(broker)
