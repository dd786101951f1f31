"""A bridge keeps its backlog when the operator edits a pattern, or renames the bridge."""

import pytest

from broker_ext.config.bridges import BRIDGE_PREFIX, bridges_settings
from broker_ext.config.filters import filter_rules
from broker_ext.history.followers import UNUSED_S
from broker_ext.wire import Pingreq, Pingresp, Puback, Pubcomp, Publish, Pubrec, Pubrel, Unsubscribe
from storage.api.reports import PARKED_OUT
from storage.topics.filters import matches
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    SESSION,
    backlog,
    bridge,
    bridged,
    connected,
    dead_letters,
    events,
    gateway,
    grant,
    in_time,
    losses,
    options,
    patterns,
    publish,
)
from tests.support.mqtt import running
from tests.support.retention import run_retention
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

TOPICS = (b"up/a/1", b"up/a/2", b"up/b/1")
RENAMED = BRIDGE_PREFIX + b"cloud"


def renamed(remote, *topics, **more):
    return bridges_settings({"cloud": options(remote.port, *topics, **more)})


# ---------------------------------------------------------------------------------- patterns


@pytest.mark.parametrize("restarts", [1, 2])
@pytest.mark.parametrize(
    ("old", "new", "kept"),
    [
        ("up/a/#", ["up/#"], [b"up/a/1", b"up/a/2"]),
        pytest.param("up/#", ["up/a/#"], [b"up/a/1", b"up/a/2"], marks=pytest.mark.main_path),
        ("up/#", ["up/a/#", "up/b/#"], TOPICS),
        ("up/#", ["up/a/#", "up/+/1"], TOPICS),
        ("up/a/#", ["up/+/1"], [b"up/a/1"]),
        ("up/#", ["up/+/+"], TOPICS),
        ("up/#", ["other/#"], []),
    ],
)
async def test_an_edited_pattern_keeps_the_backlog_that_both_patterns_match(
    broker, remote, disk, old, new, kept, restarts
):
    async with gateway(remote, *patterns(old), backend=disk) as edge:  # it never answers
        await edge.offline_session(b"archive", b"#")
        for topic in 2 * TOPICS:
            await publish(edge, topic, topic)
        for _ in range(restarts):
            await edge.restart(bridges=bridged(remote.port, *patterns(*new, "end")))
        await publish(edge, b"end", b"end")
        assert await backlog(edge) == 2 * len(kept) + 1
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns(*new, "end")))
        assert await there.payloads(2 * len(kept) + 1) == [*kept, *kept, b"end"]
        parked = 2 * (sum(matches(old.encode(), topic) for topic in TOPICS) - len(kept))
        assert await backlog(edge, SESSION + PARKED_OUT) == parked
        assert await losses(edge) == await dead_letters(edge) == []


async def test_the_filter_of_a_kept_backlog_ends_after_that_backlog(broker, remote):
    async with gateway(remote, *patterns("up/a/#")) as edge:
        await publish(edge, b"up/a/1", b"kept")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/+/1")))
        await until(lambda: bridge(edge).metrics.sent == 1)
        bridge(edge).link.connection.abort("cut")
        await connected(edge, 2)
        assert [one.filter for one in (await edge.snapshot(SESSION)).subscriptions] == [b"up/+/1"]


async def test_an_edited_pattern_with_qos_0_still_sends_the_backlog(broker, remote):
    async with gateway(remote, *patterns("up/#")) as edge:
        await publish(edge, b"up/a/1", b"kept")
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *patterns("up/a/#", qos=0)))
        assert await there.payloads(1) == [b"kept"]


async def test_an_edited_inbound_pattern_gets_what_the_hub_has_queued(broker):
    payloads = [b"%d" % n for n in range(300)]
    async with gateway(broker, IN, client_id="edge") as edge:
        await connected(edge)
        await edge.offline_session(b"valve", b"in/#")
        await edge.stop()
        await publish(broker, b"in/a/1", *payloads)
        narrower = IN | {"pattern": "in/a/#"}
        await edge.start(bridges=bridged(broker.port, narrower, client_id="edge"))
        assert await (await edge.connect(b"valve")).payloads(300) == payloads


async def test_a_replaced_inbound_filter_is_removed_as_soon_as_the_backlog_has_arrived(remote):
    """The clock stands still, so the bridge does not wait for a quiet second."""
    async with gateway(remote, IN | {"qos": 1}) as edge:
        await remote.accept(subscribes=True)
        await connected(edge)
        await edge.restart(bridges=bridged(remote.port, IN | {"pattern": "in/+", "qos": 1}))
        end = await remote.accept(present=True, subscribes=True)
        queued = [Publish(1 << 1, b"in/a", number, b"queued") for number in (1, 2, 3)]
        while type(packet := await end.any()) is not Unsubscribe:
            if type(packet) is Pingreq:
                end.send(*queued[:1], Pingresp())
                del queued[:1]
            else:
                assert type(packet) is Puback
        assert (packet.filters, queued) == ((b"in/#",), [])


# ----------------------------------------------------------------------------------- renames


@pytest.mark.main_path
@pytest.mark.parametrize("more", [{}, {"client_id": "edge"}, {"clean_start": True}], ids=str)
async def test_a_renamed_bridge_keeps_its_backlog(broker, remote, disk, more):
    async with gateway(remote, backend=disk, **more) as edge:
        for qos in (1, 0, 2):
            await publish(edge, b"out/a", b"%d" % qos, qos=qos)
        await edge.restart(bridges=renamed(remote, **more))
        assert await edge.snapshot(SESSION) is None
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=renamed(broker, **more))
        await publish(edge, b"out/a", b"end")
        assert await there.payloads(4) == [b"1", b"0", b"2", b"end"]
        assert await losses(edge) == []


async def test_a_bridge_may_be_renamed_and_edited_at_once(remote):
    async with gateway(remote, *patterns("up/#"), client_id="edge") as edge:
        for topic in TOPICS:
            await publish(edge, topic, b"x")
        await edge.restart(bridges=renamed(remote, *patterns("up/+/1"), client_id="edge"))
        assert await backlog(edge, RENAMED) == 2


@pytest.mark.parametrize("change", [{"client_id": "other"}, {"addresses": ["mqtt://127.0.0.1:1"]}])
async def test_another_client_id_or_address_leaves_the_backlog_under_the_old_name(remote, change):
    async with gateway(remote, client_id="edge") as edge:
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote, **{"client_id": "edge"} | change))
        assert (await backlog(edge), await backlog(edge, RENAMED)) == (1, 0)
        assert (await edge.snapshot(SESSION)).consumer.expiry_s == UNUSED_S


async def test_two_bridges_to_one_address_are_told_apart_by_their_client_ids(remote):
    def both(first, second):
        topics = {first: ("one", "up/a/#"), second: ("two", "up/#")}
        return bridges_settings(
            {
                name: options(remote.port, *patterns(pattern), client_id=client_id)
                for name, (client_id, pattern) in topics.items()
            }
        )

    async with running(bridges=both("b", "a")) as edge:
        for topic in TOPICS:
            await publish(edge, topic, b"x")
        await edge.restart(bridges=both("c", "d"))
        assert [await backlog(edge, BRIDGE_PREFIX + name) for name in (b"c", b"d")] == [2, 3]


@pytest.mark.parametrize("client_id", ["", "edge"])
async def test_another_user_does_not_get_the_backlog(remote, client_id):
    async with gateway(remote, client_id=client_id, username="a") as edge:
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote, client_id=client_id, username="b"))
        assert (await backlog(edge), await backlog(edge, RENAMED)) == (1, 0)


async def test_a_renamed_bridge_parks_what_its_patterns_do_not_match(broker, remote):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote, *patterns("log/#")))
        assert (await backlog(edge, RENAMED), await backlog(edge, RENAMED + PARKED_OUT)) == (0, 1)
        await edge.restart(bridges=bridged(remote.port))
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port))
        assert await there.payloads(1) == [b"x"]


async def test_a_rename_keeps_the_default_client_id_and_what_the_hub_has_queued(broker, disk):
    async with gateway(broker, IN, backend=disk) as edge:
        await connected(edge)
        client_id = bridge(edge).client_id
        await edge.offline_session(b"valve", b"in/#")
        await edge.stop()
        await publish(broker, b"in/a", b"queued")
        await edge.start(bridges=renamed(broker, IN))
        assert await (await edge.connect(b"valve")).payloads(1) == [b"queued"]
        for _ in range(2):  # a new bridge with the former name needs another id
            await edge.restart(bridges=renamed(broker, IN) + bridged(broker.port, OUT))
            ids = [one.client_id for one in edge.core.bridges.bridges]
            assert ids == [client_id, client_id.replace(b"-up-", b"-up-2-")]


@pytest.mark.parametrize("ids", [("", "", ""), ("x", "y", "z")], ids=["default", "written"])
@pytest.mark.parametrize("names", ["bac", "bca", "dac"], ids=["swap", "ring", "chain"])
async def test_bridges_that_exchange_their_names_keep_their_backlogs(
    broker, remote, disk, ids, names
):
    def named(names, to):
        bridges = zip(names, ids, ("1/#", "2/#", "3/#"), strict=True)
        return bridges_settings(
            {
                name: options(to.port, *patterns(pattern), client_id=client_id)
                for name, client_id, pattern in bridges
            }
        )

    async with running(disk, bridges=named("abc", remote)) as edge:
        client_ids = [one.client_id for one in edge.core.bridges.bridges]
        for topic in (b"1/t", b"2/t", b"2/t", b"3/t", b"3/t", b"3/t"):
            await publish(edge, topic, topic[:1])
        await edge.restart(bridges=named(names, remote))
        assert [await backlog(edge, BRIDGE_PREFIX + one.encode()) for one in names] == [1, 2, 3]
        assert [one.client_id for one in edge.core.bridges.bridges] == client_ids
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=named(names, broker))
        assert b"".join(sorted(await there.payloads(6))) == b"122333"
        assert await losses(edge) == []


@pytest.mark.parametrize("client_id", ["", "edge"])
@pytest.mark.parametrize("slips", ["typo name", "typo name removal", "name removal", "name typo"])
async def test_the_original_file_undoes_a_rename_among_other_slips(
    broker, remote, disk, slips, client_id
):
    right, wrong = (OUT, IN), (OUT | {"pattern": "uot/#"}, IN | {"pattern": "ni/#"})
    async with gateway(remote, *right, backend=disk, client_id=client_id) as edge:
        first_id = bridge(edge).client_id
        await publish(edge, b"out/a", b"1", b"2")
        name, topics = "up", right
        for slip in slips.split():
            name, topics = "cloud" if slip == "name" else name, wrong if slip == "typo" else topics
            edited = {name: options(remote.port, *topics, client_id=client_id)}
            await edge.restart(bridges=() if slip == "removal" else bridges_settings(edited))
        await edge.restart(bridges=bridged(remote.port, *right, client_id=client_id))
        assert bridge(edge).client_id == first_id
        assert await edge.snapshot(RENAMED) is await edge.snapshot(RENAMED + PARKED_OUT) is None
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, *right, client_id=client_id))
        assert await there.payloads(2) == [b"1", b"2"]
        assert (await edge.snapshot(SESSION)).consumer.expiry_s is None
        assert await losses(edge) == []


async def test_a_rename_after_a_removal_sends_the_retained_changes_of_that_time(broker, disk):
    async with gateway(broker, OUT | {"qos": 0}, backend=disk) as edge:
        await connected(edge)
        await edge.restart(bridges=renamed(broker, OUT | {"qos": 0}))
        await edge.restart(bridges=())
        await publish(edge, b"out/a", b"changed", retain=True)
        there = await broker.subscriber(b"b", b"#")
        await edge.restart(bridges=bridged(broker.port, OUT | {"qos": 0}))
        assert await there.payloads(1) == [b"changed"]
        assert await edge.snapshot(RENAMED) is None


@pytest.mark.parametrize("client_id", ["", "edge"])
@pytest.mark.parametrize("change", [{"username": "b"}, {"addresses": ["mqtt://127.0.0.1:1"]}])
async def test_the_first_name_gets_no_backlog_of_another_account(remote, change, client_id):
    async with gateway(remote, client_id=client_id) as edge:
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote, client_id=client_id))
        await edge.restart(bridges=())
        await edge.restart(bridges=bridged(remote.port, client_id=client_id, **change))
        assert (await backlog(edge), await backlog(edge, RENAMED)) == (0, 1)


@pytest.mark.parametrize("name", ["cloud", "third"])
async def test_the_first_name_gets_no_backlog_of_a_bridge_that_is_still_configured(remote, name):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote))
        both = {"up": options(remote.port, *patterns("log/#")), name: options(remote.port)}
        await edge.restart(bridges=bridges_settings(both))
        assert (await backlog(edge), await backlog(edge, BRIDGE_PREFIX + name.encode())) == (0, 1)


@pytest.mark.promise("P5")
async def test_a_renamed_bridge_completes_its_exchanges_and_sends_nothing_back(remote, disk):
    topics, more = [OUT | {"direction": "both"}], {"client_id": "edge", "inflight": 2}
    async with gateway(remote, *topics, backend=disk, **more) as edge:
        await edge.offline_session(b"archive", b"#")
        end = await remote.accept(subscribes=True)
        await publish(edge, b"out/a", b"received", b"sent", b"queued", qos=2)
        received, sent = await end.next(Publish), await end.next(Publish)
        end.send(Pubrec(received.packet_id))
        await end.next(Pubrel)
        inbound = Publish(2 << 1, b"out/b", 7, b"inbound")
        end.send(inbound)
        await end.next(Pubrec)
        await publish(edge, b"out/a", b"last", qos=2)

        await edge.restart(bridges=renamed(remote, *topics, **more))
        end = await remote.accept(present=True)
        assert (await end.next(Pubrel)).packet_id == received.packet_id
        await grant(end)
        assert await end.next(Publish) == sent._replace(flags=sent.flags | 8)
        end.send(inbound._replace(flags=inbound.flags | 8))
        await end.next(Pubrec)
        end.send(Pubcomp(received.packet_id))
        end.send(Pubrec(sent.packet_id))
        await until(lambda: bridge(edge).metrics.sent == 1)
        rest = []
        while len(rest) < 2:
            match packet := await end.any():
                case Publish():
                    rest.append(packet.payload)
                    end.send(Pubrec(packet.packet_id))
                case Pubrel():
                    end.send(Pubcomp(packet.packet_id))
        assert rest == [b"queued", b"last"]
        assert (await edge.history()).count(b"inbound") == 1
        assert await losses(edge) == await dead_letters(edge) == []


async def test_a_rename_causes_no_receipts(remote, disk):
    async with running(disk, bridges=bridged(remote.port), receipts=("out/#",)) as edge:
        await edge.offline_session(b"backend", b"$events/#")
        await publish(edge, b"out/a", b"x")
        await edge.restart(bridges=renamed(remote))
        await in_time(edge, lambda: True)
        assert await edge.history() == [b"x"]


# ------------------------------------------------------------------------------------ losses

CHANGES = pytest.mark.parametrize(
    "changed",
    [lambda to: bridged(to.port, *patterns("up/a/#")), lambda to: renamed(to, *patterns("up/#"))],
    ids=["edit", "rename"],
)


@CHANGES
async def test_a_deleted_message_that_nobody_needed_is_no_loss(broker, remote, disk, changed):
    latest = filter_rules({"up/a/state": {"keep": "latest"}})
    bridges = bridged(remote.port, *patterns("up/#"))
    async with running(disk, bridges=bridges, filters=latest) as edge:
        await publish(edge, b"up/a/1", b"first")
        await publish(edge, b"up/a/2", b"inbound", origin=SESSION)
        await publish(edge, b"up/a/state", b"superseded", b"last")
        for _ in range(3):
            edge.clock.advance(ms=100_000)
            await run_retention(edge.core)
        assert await edge.history() == [b"first", b"last"]
        there = await broker.subscriber(b"b", b"#")
        for to in (remote, broker):
            await edge.restart(bridges=changed(to), filters=latest)
        assert await there.payloads(2) == [b"first", b"last"]
        assert await losses(edge) == events(edge, "skipped") == []
        # The filter state does note the deletions, as for a sink that starts in the past.
        edge.noted_deletion = 3  # b"superseded"


@CHANGES
async def test_a_message_that_a_limit_has_deleted_stays_a_loss(broker, remote, disk, changed):
    bridges = bridged(remote.port, *patterns("up/#"))
    async with running(disk, bridges=bridges, max_age_s=60) as edge:
        await publish(edge, b"up/a/1", b"too old")
        edge.clock.advance(ms=100_000)
        await run_retention(edge.core)
        await publish(edge, b"up/a/1", b"kept")
        there = await broker.subscriber(b"b", b"#")
        for to in (remote, broker):
            await edge.restart(bridges=changed(to))
        assert await there.payloads(1) == [b"kept"]
        assert (SESSION, 410, "max_age") in await losses(edge)
