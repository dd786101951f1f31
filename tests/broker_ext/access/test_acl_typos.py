"""A typo in the ACL file costs no queued message, and an intended revocation reveals none."""

import pytest

from broker_ext.access.acl_edits import ACL_EDITS
from broker_ext.admin.problems import problems as list_problems
from broker_ext.admin.trace import trace
from broker_ext.history.kept_backlogs import KEPT_BACKLOGS
from broker_ext.plugin import acl_changes
from tests.broker_ext.access.typos import (
    GOOD,
    NEWS,
    PART,
    QUEUED,
    TYPO,
    WRITE,
    changes,
    reload,
    serving,
)
from tests.broker_ext.commands.steps import outcome, send
from tests.broker_ext.commands.steps import publish as publish_inline
from tests.support.retention import run_retention
from tests.support.waiting import until

TOPIC, FILTER = b"to/meter/order", b"to/meter/#"
HOUR_MS = 3_600_000

pytestmark = pytest.mark.thorough


async def publish(broker, *payloads, topic=TOPIC, qos=1):
    backend = await broker.connect(b"backend", clean=True)
    await backend.deliver(topic, *payloads, qos=qos)
    await backend.disconnect()


async def leave(broker, client, name=b"meter"):
    await client.disconnect()
    await broker.left(name)


async def queue(broker, *filters, payloads=QUEUED, qos=1):
    await leave(broker, await broker.subscriber(b"meter", *filters or [FILTER]))
    await publish(broker, *payloads, qos=qos)


async def pass_time(broker, ms):
    broker.core.clock.go_on_from(broker.core.clock.now_ms() + ms)
    await changes(broker).look()


async def receives(broker, meter, payloads):
    """Check that the client gets these messages, and that its cursor then reaches the end."""
    assert await meter.payloads(len(payloads)) == payloads
    subscriber = broker.core.registry.owners[b"meter"].subscriber
    await until(lambda: subscriber.cursor.live and not subscriber.window.ready)
    await meter.quiet()


async def visit(broker, payloads=(), *, subscribes=False):
    meter = await broker.connect(b"meter")
    assert meter.connack.session_present
    if subscribes:
        await receives(broker, meter, [])
        assert await meter.subscribe(FILTER) == b"\1"
    await receives(broker, meter, list(payloads))
    await leave(broker, meter)


async def problems(broker):
    return {
        (row["kind"], row["client_id"]) for row in (await list_problems(broker.core))["problems"]
    }


async def rows(broker):
    await broker.core.committer.barrier()
    return [
        row
        for kind in (ACL_EDITS, KEPT_BACKLOGS)
        for row in await broker.core.store.states_page(kind.prefix)
    ]


def losses(broker):
    return [(one.kind, one.reason, one.messages) for one in broker.core.losses.recent]


# ---------------------------------------------------------------------------------- a typo


@pytest.mark.main_path
@pytest.mark.parametrize("subscribes", [False, True])
async def test_a_device_that_returns_during_a_typo_keeps_its_backlog(subscribes):
    async with serving() as broker:
        await queue(broker)
        await reload(broker, TYPO)
        await publish(broker, b"denied")
        await visit(broker, subscribes=subscribes)
        await reload(broker, WRITE + "pattern read too/%c/#\n")
        await visit(broker, subscribes=subscribes)
        await publish(broker, b"while it sleeps")
        await reload(broker, GOOD)
        await visit(broker, [*QUEUED, b"while it sleeps"])
        assert ("acl_drops", "meter") not in await problems(broker)


@pytest.mark.parametrize("backlog", [[], QUEUED])
async def test_a_command_that_a_newer_message_has_moved_into_the_backlog_is_kept(backlog):
    async with serving() as broker:
        await queue(broker, payloads=backlog)
        await send(broker, "open", device="meter", topic=TOPIC.decode())
        await reload(broker, TYPO)
        await publish(broker, b"denied")
        await visit(broker)
        traced = await trace(broker.core, offset=len(backlog) + 1)
        assert "denial_grace" in traced["subscribers"][0]["why"]
    async with serving() as broker:
        await visit(broker, [*backlog, b"open"])
        assert await outcome(broker, "open") == "delivered"


async def test_a_command_to_another_device_is_not_revealed():
    async with serving(GOOD + "topic read to/door/#\n") as broker:
        await leave(broker, await broker.subscriber(b"door", b"to/door/#"), b"door")
        await queue(broker, b"to/door/#", payloads=[])
        await publish(broker, b"kept", topic=b"to/door/order")
        await reload(broker, GOOD)
        await send(broker, "open", topic="to/door/order")
        await publish(broker, b"denied", topic=b"to/door/order")
        await visit(broker)
        await reload(broker, GOOD + "topic read to/door/#\n")
        await visit(broker, [b"kept"])


async def test_a_group_goes_on_queuing_while_its_connected_member_is_denied():
    async with serving() as broker:
        meter = await broker.subscriber(b"meter", b"$share/g/" + FILTER)
        await reload(broker, TYPO)
        await until(lambda: b"meter" in broker.core.losses.denied)
        await publish(broker, *QUEUED)
        await meter.quiet()
        await reload(broker, GOOD)
        assert await meter.payloads(len(QUEUED)) == QUEUED


async def test_forget_discards_what_a_group_has_queued_during_a_revocation():
    async with serving() as broker:
        await broker.subscriber(b"meter", b"$share/g/" + FILTER)
        await reload(broker, TYPO)
        await until(lambda: b"meter" in broker.core.losses.denied)
        await publish(broker, b"denied")
        assert await broker.core.forget(b"meter")
        await reload(broker, GOOD)
        meter = await broker.subscriber(b"meter", b"$share/g/" + FILTER)
        await publish(broker, b"allowed")
        assert await meter.payloads(1) == [b"allowed"]


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_a_subscribe_during_a_typo_gets_only_what_is_still_retained(is_deleted):
    async with serving() as broker:
        await queue(broker)
        await reload(broker, TYPO)
        meter = await broker.connect(b"meter")
        await publish_inline(broker, b"retained", TOPIC.decode(), retain=True)
        await receives(broker, meter, [])
        assert await meter.subscribe(FILTER) == b"\1"
        if is_deleted:
            await publish_inline(broker, b"", TOPIC.decode(), retain=True)
        await receives(broker, meter, [])
        await reload(broker, GOOD)
        await receives(broker, meter, QUEUED if is_deleted else [*QUEUED, b"retained"])


async def test_queued_qos_0_is_kept_too():
    async with serving() as broker:
        await queue(broker, qos=0)
        await reload(broker, TYPO)
        await visit(broker)
        await reload(broker, GOOD)
        await visit(broker, QUEUED)


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_connected_backend_keeps_its_backlog_and_its_other_subscription(qos):
    async with serving(GOOD + NEWS, max_inflight=3) as broker:
        await queue(broker, (FILTER, qos), b"news", qos=qos)
        meter = await broker.connect(b"meter")
        await meter.publishes(3, ack=False)
        await reload(broker, TYPO + NEWS)
        await leave(broker, meter)
        meter = await broker.connect(b"meter")  # its whole window is denied retransmissions
        await publish(broker, b"denied")
        await publish(broker, b"flows", topic=b"news")
        await receives(broker, meter, [b"flows"])
        await reload(broker, GOOD + NEWS)
        await publish(broker, b"allowed")
        await receives(broker, meter, [*QUEUED, b"allowed"])


async def test_a_correction_repeats_nothing_of_the_other_subscriptions_of_a_sleeping_device():
    async with serving(GOOD + NEWS) as broker:
        await queue(broker, FILTER, b"news")
        await publish(broker, b"first", topic=b"news")
        await reload(broker, TYPO + NEWS)
        await visit(broker, [b"first"])
        await publish(broker, b"second", topic=b"news")
        await reload(broker, GOOD + NEWS)
        await visit(broker, [*QUEUED, b"second"])


async def test_the_typo_and_the_correction_may_come_with_a_restart_and_another_file():
    async with serving() as broker:
        await queue(broker)
    async with serving(TYPO, "other") as broker:
        await publish(broker, b"denied")
        await visit(broker)
    async with serving(max_inflight=2) as broker:
        meter = await broker.connect(b"meter")
        await meter.publishes(2, ack=False)
    async with serving() as broker:
        await visit(broker, QUEUED)


async def test_a_correction_in_time_saves_the_backlog_of_a_device_that_sleeps_on():
    async with serving() as broker:
        await queue(broker)
        await reload(broker, TYPO)
        await visit(broker)
        await reload(broker, GOOD)
        await pass_time(broker, 5 * HOUR_MS)
        await reload(broker, TYPO)  # the second typo has its own grace period
        await visit(broker)
        await reload(broker, GOOD)
        await visit(broker, QUEUED)


async def test_a_device_that_sleeps_through_a_long_typo_gets_everything():
    async with serving() as broker:
        await queue(broker)
        await reload(broker, TYPO)
        await publish(broker, b"meanwhile")
        await pass_time(broker, 5 * HOUR_MS)
        await reload(broker, GOOD)
        await visit(broker, [*QUEUED, b"meanwhile"])


async def test_later_edits_of_other_lines_do_not_hide_a_typo():
    async with serving(WRITE + "topic read to/meter/#\ntopic read a\n") as broker:
        await queue(broker)
        await reload(broker, WRITE + "topic read ot/meter/#\ntopic read a\n")
        await reload(broker, WRITE + "topic read ot/meter/#\ntopic read b\n")
        await reload(broker, WRITE + "topic read ot/meter/#\ntopic read b\npattern read c/%c\n")
        await visit(broker)
        await reload(broker, GOOD)
        await visit(broker, QUEUED)


# ------------------------------------------------------------------------ what is not kept


async def test_a_partly_denied_wildcard_does_not_wait():
    async with serving() as broker:
        await queue(broker)
        await publish(broker, b"config", topic=b"to/meter/config")
        await reload(broker, PART)
        await visit(broker, [b"config"])
        await reload(broker, GOOD)
        await visit(broker)


async def test_a_subscription_that_was_always_denied_keeps_nothing():
    async with serving(TYPO + NEWS) as broker:
        await queue(broker)
        assert await reload(broker, TYPO.replace("ot/", "too/")) == []
        await visit(broker)
        await reload(broker, GOOD)
        await visit(broker)


async def test_a_wider_grant_reveals_nothing_that_the_former_rules_denied():
    async with serving(PART) as broker:
        await leave(broker, await broker.subscriber(b"meter", FILTER))
        await publish(broker, b"config", topic=b"to/meter/config")
        await publish(broker, b"never allowed")
        await reload(broker, WRITE)
        await visit(broker)
        await pass_time(broker, HOUR_MS // 2)
        await reload(broker, GOOD)
        await pass_time(broker, HOUR_MS)
        await visit(broker, [b"config"])


@pytest.mark.parametrize("is_online", [False, True])
async def test_the_grace_period_ends_and_leaves_no_row(is_online):
    async with serving() as broker:
        await queue(broker)
        await reload(broker, WRITE)
        meter = await broker.connect(b"meter")
        await receives(broker, meter, [])
        if not is_online:
            await leave(broker, meter)
        await pass_time(broker, HOUR_MS - 600_000)
        assert len(await rows(broker)) == 2
        assert losses(broker) == []
        await pass_time(broker, 600_000)
        assert losses(broker) == [("denied", "denial_grace", 10)]
        assert await problems(broker) == set()
        await pass_time(broker, acl_changes.PRUNE_MS)
        assert await rows(broker) == []
        await reload(broker, GOOD)
        await publish(broker, b"allowed")
        await receives(broker, meter if is_online else await broker.connect(b"meter"), [b"allowed"])


@pytest.mark.parametrize("end", ["received", "forgotten", "forgotten while paused"])
async def test_a_record_stays_only_while_its_session_may_have_to_skip(end):
    async with serving() as broker:
        await queue(broker)
        await reload(broker, TYPO)
        await publish(broker, b"denied")
        await visit(broker)
        if end != "forgotten while paused":
            await reload(broker, GOOD)
            await pass_time(broker, 2 * HOUR_MS)
            assert len(await rows(broker)) == 1
        await (visit(broker, QUEUED) if end == "received" else broker.core.forget(b"meter"))
        await pass_time(broker, 2 * HOUR_MS)
        assert await rows(broker) == []


async def test_frequent_edits_are_stored_as_their_differences_for_one_grace_period():
    def fleet(first):
        users = (f"user u{one}\ntopic read to/u{one}/#\n" for one in range(first, first + 300))
        return WRITE + "".join(users)

    async with serving(fleet(0), denial_grace="5m") as broker:
        for minute in range(1, 13):
            await reload(broker, fleet(minute))
            await pass_time(broker, 60_000)
        stored = await rows(broker)
        assert 0 < len(stored) <= 5
        assert max(len(value) for _, value in stored) < 100


# --------------------------------------------------------------------------------- limits


@pytest.mark.parametrize("is_online", [False, True])
@pytest.mark.parametrize("option", ["max_held_messages", "max_messages", "max_age"])
async def test_a_limit_drops_the_kept_backlog_instead_of_resetting_the_session(option, is_online):
    limit, kind = (600, "skipped") if option == "max_age" else (30, "denied")
    async with serving(GOOD + NEWS, **{option: limit}) as broker:
        await queue(broker, FILTER, b"news", payloads=QUEUED * 2)
        await reload(broker, TYPO + NEWS)
        meter = await broker.connect(b"meter")
        await receives(broker, meter, [])
        if not is_online:
            await leave(broker, meter)
        if option == "max_age":
            await pass_time(broker, 700_000)
        else:
            await publish(broker, *QUEUED * 2)
        await run_retention(broker.core)
        await until(lambda: losses(broker))
        await run_retention(broker.core)
        assert [loss[:2] for loss in losses(broker)] == [(kind, option)]
        if not is_online:
            meter = await broker.connect(b"meter")
            assert meter.connack.session_present
        await publish(broker, b"flows", topic=b"news")
        await receives(broker, meter, [b"flows"])


# -------------------------------------------------------------------------- the operator


@pytest.mark.parametrize("typo", [TYPO, PART], ids=["all", "part"])
async def test_reload_and_problems_name_an_offline_session_at_once(typo):
    async with serving() as broker:
        await queue(broker)
        await leave(broker, await broker.subscriber(b"other", b"to/other/config"), b"other")
        lines = await reload(broker, typo)
        assert "'meter' may no longer read 'to/meter/#'" in lines
        other = {("acl_changed", "other")} if typo == TYPO else set()
        assert await problems(broker) == {("acl_changed", "meter"), ("acl_backlog", "")} | other
        assert await reload(broker, GOOD) == []
        assert await problems(broker) == set()


@pytest.mark.parametrize("clean", [False, True])
async def test_a_revocation_without_queued_messages_is_listed_but_raises_no_warning(clean):
    async with serving() as broker:
        meter = await broker.subscriber(b"meter", FILTER, clean=clean)
        await publish(broker, b"received")
        await receives(broker, meter, [b"received"])
        await reload(broker, WRITE)
        assert await problems(broker) == {("acl_changed", "meter")}


async def test_the_warning_is_only_about_denied_messages_and_ends_with_them():
    async with serving() as broker:
        await queue(broker)
        await reload(broker, GOOD + "pattern deny to/%c/secret\n")
        assert await problems(broker) == {("acl_changed", "meter")}
        await reload(broker, PART)
        assert ("acl_backlog", "") in await problems(broker)
        await visit(broker)
        await pass_time(broker, 0)
        assert ("acl_backlog", "") not in await problems(broker)


async def test_trace_tells_a_kept_message_from_one_that_was_published_during_the_denial():
    async def traced():
        answers = [await trace(broker.core, offset=offset) for offset in (1, 2, 3)]
        return [one["subscribers"][0] for one in answers]

    async with serving() as broker:
        await queue(broker, payloads=[b"kept"])
        await reload(broker, TYPO)
        await publish(broker, b"denied")
        await visit(broker)
        await publish(broker, b"while it sleeps")
        during = await traced()
        assert "denial_grace" in during[0]["why"]
        await reload(broker, GOOD)
        for answers in during, await traced():
            assert [one["outcome"] for one in answers] == ["waits", "lost", "waits"]
