"""A mistyped filter of a sink, a bridge or ``subscribe`` is reported, and other edits are not."""

from functools import partial
from pathlib import Path

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.outbox import outbox_reissue
from broker_ext.admin.problems import problems, problems_of
from broker_ext.config.sinks import BridgeSettings, WebhookSettings
from broker_ext.routing.replaced_filters import FILTER_EDITS
from broker_ext.wire import Puback, Reason
from tests.broker_ext.bridges.steps import bridged, connected, gateway, patterns
from tests.broker_ext.inline import programs
from tests.broker_ext.shards.in_process import sharded
from tests.broker_ext.shards.short_timers import _quick_timers  # noqa: F401
from tests.broker_ext.sinks.steps import publish
from tests.support.mqtt import running
from tests.support.ports import free_port
from tests.support.waiting import until

WARNING = "check them for a typing mistake"


def webhook(*filters):
    return {
        "sinks": (
            WebhookSettings(name="up", filters=filters, url=f"http://127.0.0.1:{free_port()}/"),
        )
    }


def bridge_sink(*filters):
    return {
        "sinks": (BridgeSettings(name="up", filters=filters, host="127.0.0.1", port=free_port()),)
    }


def bridge(*filters, **more):
    return {"bridges": bridged(free_port(), *({"pattern": one, **more} for one in filters))}


EACH_KIND = pytest.mark.parametrize("options", [webhook, bridge_sink, bridge])


async def reported(broker):
    """Return the texts in ``problems`` by name, and check that ``health`` agrees."""
    rows = (await problems(broker.core))["problems"]
    texts = {one["client_id"]: one["text"] for one in rows if one["kind"] == "filter_unmatched"}
    _, health = await Health(broker.core, Path(), lambda: True).ready()
    assert any(one["name"] == "filters" for one in health["checks"]) == bool(texts)
    return texts


@EACH_KIND
@pytest.mark.parametrize("qos", [0, 1])
async def test_a_mistyped_filter_is_reported_until_it_is_corrected(options, qos, caplog):
    async with running(**options("meter/#")) as broker:
        for typo in ("metre/#", "metre/#", "mter/#"):
            caplog.clear()
            await broker.restart(**options(typo))
            assert WARNING in caplog.text
            await publish(broker, b"1", topic=b"other", qos=qos)
            assert not await reported(broker)
            await publish(broker, b"1", topic=b"meter/1", qos=qos)
            broker.clock.advance(ms=3_600_000)
            ((name, text),) = (await reported(broker)).items()
            assert name == ("$bridge/up" if options is bridge else "$sink/up")
            assert "['meter/#']" in text
            assert f"['{typo}']" in text
        caplog.clear()
        await broker.restart(**options("meter/#"))
        await publish(broker, b"1", topic=b"meter/1", qos=qos)
        assert not await reported(broker)
        assert WARNING not in caplog.text


@EACH_KIND
async def test_the_report_ends_for_good_when_each_new_filter_has_matched(options, caplog):
    async with running(**options("old/#")) as broker:
        await broker.restart(**options("a/#", "b/#"))
        for topic in (b"old/1", b"a/1", b"old/1"):
            await publish(broker, b"1", topic=topic)
        (text,) = (await reported(broker)).values()
        assert "new filters ['b/#']" in text
        await publish(broker, b"1", topic=b"b/1", qos=0)
        assert not await reported(broker)
        caplog.clear()
        await broker.restart(**options("a/#", "b/#"))
        await publish(broker, b"1", topic=b"old/1")
        assert not await reported(broker)
        assert WARNING not in caplog.text


@pytest.mark.parametrize(
    "filters", [("b",), ("a/1/x", "b"), ("a/#", "b"), ("a/1/#", "b", "c")], ids="-".join
)
async def test_a_removed_narrowed_widened_or_added_filter_is_not_reported(filters, caplog):
    async with running(**webhook("a/1/#", "b")) as broker:
        await broker.restart(**webhook(*filters))
        await publish(broker, b"1", topic=b"a/1/y")
        assert not await reported(broker)
    assert WARNING not in caplog.text


async def test_a_replaced_filter_is_no_subscriber():
    async with running(**webhook("meter/#")) as broker:
        await broker.restart(**webhook("metre/#"))
        device = await broker.connect(clean=True, version=5)
        device.publish(b"meter/1", b"1", 1)
        assert (await device.next(Puback)).reason == Reason.NO_MATCHING_SUBSCRIBERS
        assert await reported(broker)
        assert not await broker.history()


async def inbound_reports(broker):
    rows = (await problems(broker.core))["problems"]
    return {one["client_id"]: one["text"] for one in rows if one["kind"] == "inbound_unmatched"}


async def test_a_mistyped_inbound_pattern_is_listed_until_it_is_corrected(caplog):
    async with running(**bridge("cmd/#", direction="in")) as broker:
        for typo in ("cdm/#", "cdm/#", "cnd/#"):
            await broker.restart(**bridge(typo, direction="in"))
            await publish(broker, b"local", topic=typo[:3].encode())
            broker.clock.advance(ms=86_400_000)
            text = (await inbound_reports(broker))["$bridge/up"]
            assert f"['cmd/#'] were replaced, and the new patterns ['{typo}']" in text
            assert not await reported(broker)
        assert "bridge up (inbound) no longer forwards ['cmd/#']" in caplog.text
        caplog.clear()
        await broker.restart(**bridge("cmd/#", direction="in"))
        assert not await inbound_reports(broker)
        assert WARNING not in caplog.text


@pytest.mark.parametrize("pattern", ["jobs/#", "$share/g/jobs/#"])
async def test_an_intended_inbound_edit_is_healthy_and_ends_with_a_message(pattern):
    more = {"direction": "in", "local_prefix": "hub/"}
    async with running() as hub, gateway(hub, *patterns("cmd/#", **more)) as edge:
        await connected(edge)
        await edge.restart(bridges=bridged(hub.port, *patterns(pattern, **more)))
        await connected(edge)
        assert await inbound_reports(edge)
        _, health = await Health(edge.core, Path(), lambda: True).ready()
        assert {one["name"] for one in health["checks"] if one["state"] != "ok"} <= {"disk"}
        await publish(hub, b"1", topic=b"jobs/1")
        await until(lambda: not problems_of(edge.core, b"$bridge/up"))
        assert edge.core.router.on_bridged is None
        await edge.restart()
        assert not await inbound_reports(edge)


@pytest.mark.parametrize(
    "options",
    [webhook, bridge_sink, bridge, partial(bridge, direction="in")],
    ids=["webhook", "bridge_sink", "outbound", "inbound"],
)
async def test_a_mistake_at_the_upgrade_is_reported_and_its_correction_is_not(options, caplog):
    async with running(**options("meter/#")) as broker:
        await broker.core.committer.apply(FILTER_EDITS.put({}))  # 2.0.0 stores no edits
        await broker.restart(**options("metre/#"))
        assert "no longer forwards ['meter/#']" in caplog.text
        caplog.clear()
        await broker.restart(**options("meter/#"))
        assert WARNING not in caplog.text


@pytest.mark.thorough
@pytest.mark.parametrize("qos", [0, 1])
async def test_the_first_shard_reports_the_messages_of_another_shard(tmp_path, qos):
    async with sharded(tmp_path, **webhook("meter/#")) as shards:
        first = shards[0]
        options = first.core.settings.shards
        await first.stop()
        await first.start(shards=options, **webhook("metre/#"))
        await (await shards.connect(1)).deliver(b"meter/1", b"1", qos=qos)
        await until(lambda: problems_of(first.core, b"$sink/up"))
        assert list(await reported(first)) == ["$sink/up"]


async def test_a_mistyped_filter_of_subscribe_makes_dead_letters_and_is_reported():
    async with running() as broker:
        await programs.create(broker)
        await programs.publish(broker, 1, 2)
        async with programs.subscribe(broker, ["typo/#", "s/last"]) as messages:
            await programs.publish(broker, 3)
            await programs.publish(broker, 0, topic=b"s/last")
            assert await programs.numbers(messages, 1) == [0]
            assert "['typo/#']" in (await reported(broker))["$inline/app"]
        async with programs.subscribe(broker) as messages:
            assert not await reported(broker)
            for letter in await programs.dead_letters(broker):
                await outbox_reissue(broker.core, message_id=letter.id, actor="operator")
            await broker.core.handlers.look()
            assert await programs.numbers(messages, 3) == [1, 2, 3]
