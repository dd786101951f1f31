"""Shared subscriptions: balancing, members that leave, durability and checked resume of groups."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from broker_ext.admin.overview import groups
from broker_ext.admin.sessions import sessions
from broker_ext.config.filters import FilterRule
from broker_ext.routing.topics import filter_of
from broker_ext.sessions.groups import Groups
from broker_ext.wire import Disconnect, Properties, Puback, Pubcomp, Publish, Pubrec, Pubrel, Suback
from broker_ext.wire.properties import Property
from storage.api import GROUP, RECEIVED, UNRECORDED, Acquire, Acquired, Claim, Snapshot
from storage.api.errors import Fenced, RecordDamaged, StoreFull
from tests.storage.faults import lose_tail, restore
from tests.storage.harness import Backend
from tests.storage.model.memory import MemoryStore
from tests.support.mqtt import Broker, Client, running
from tests.support.retention import run_retention
from tests.support.waiting import REPLY_TIMEOUT_S, until

pytestmark = pytest.mark.thorough

JOBS = b"$share/g/t"


@pytest.fixture(params=[4, 5], ids=["3.1.1", "5"])
def version(request: pytest.FixtureRequest) -> int:
    return int(request.param)


def numbered(count: int, start: int = 0) -> list[bytes]:
    return [b"%d" % n for n in range(start, start + count)]


class Recipients:
    """Clients that record and acknowledge every message in the background."""

    def __init__(self) -> None:
        self.got: dict[bytes, list[bytes]] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self._due: set[tuple[bytes, int]] = set()  # the PUBRELs that are still expected
        self._more = asyncio.Event()

    @property
    def all(self) -> list[bytes]:
        return [payload for got in self.got.values() for payload in got]

    def add(self, *clients: Client) -> None:
        for client in clients:
            self.got.setdefault(client.client_id, [])
            self.tasks.append(asyncio.ensure_future(self._take(client)))

    async def _take(self, client: Client) -> None:
        while True:
            packet = await client.any()
            if type(packet) is Publish:
                self.got[client.client_id].append(packet.payload)
                if packet.qos == 1:
                    client.send(Puback(packet.packet_id))
                elif packet.qos == 2:
                    client.send(Pubrec(packet.packet_id))
                    self._due.add((client.client_id, packet.packet_id))
            elif type(packet) is Pubrel:
                self._due.discard((client.client_id, packet.packet_id))
                client.send(Pubcomp(packet.packet_id))
            self._more.set()

    async def have(self, *payloads: bytes) -> None:
        """Wait until the clients together have received exactly these payloads."""
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while len(self.all) < len(payloads) or self._due:
                self._more.clear()
                await self._more.wait()
        assert sorted(self.all) == sorted(payloads)


@asynccontextmanager
async def acknowledging(*clients: Client) -> AsyncIterator[Recipients]:
    recipients = Recipients()
    recipients.add(*clients)
    try:
        yield recipients
    finally:
        for task in recipients.tasks:
            task.cancel()
        await asyncio.gather(*recipients.tasks, return_exceptions=True)


async def record(broker: Broker) -> Snapshot | None:
    """Return the stored record of the group ``JOBS``, or None."""
    await broker.core.committer.drain()
    store = broker.store.inner
    for consumer in await store.consumers():
        if consumer.client_id.startswith(GROUP):
            snapshot = await store.snapshot(consumer.client_id)
            assert snapshot is not None
            if JOBS in {s.filter for s in snapshot.subscriptions}:
                return snapshot
    return None


async def claims(broker: Broker) -> tuple[Claim, ...]:
    snapshot = await record(broker)
    return () if snapshot is None else snapshot.claims


async def wait_until_settled(broker: Broker) -> None:
    """Wait until the group's record has no unacknowledged delivery."""
    async with asyncio.timeout(REPLY_TIMEOUT_S):
        while await claims(broker):  # noqa: ASYNC110 - a turn, not a time
            await asyncio.sleep(0)


async def members(broker: Broker, count: int, qos: int = 1, **options: Any) -> list[Client]:
    found = []
    for n in range(count):
        client = await broker.connect(b"member-%d" % n, **options)
        assert await client.subscribe((JOBS, qos)) == bytes([qos])
        found.append(client)
    return found


# ---------------------------------------------------------------------------------- balancing


@pytest.mark.main_path
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.promise("P15")
async def test_each_message_goes_to_one_member_and_members_get_equal_shares(
    broker: Broker, version: int, qos: int, *, clean: bool
) -> None:
    team = await members(broker, 3, qos, version=version, clean=clean)
    publisher = await broker.connect(b"pub", version=version)
    async with acknowledging(*team) as recipients:
        await publisher.deliver(b"t", *numbered(30), qos=qos)
        await recipients.have(*numbered(30))
        assert [len(got) for got in recipients.got.values()] == [10, 10, 10]
        assert all(got == sorted(got, key=int) for got in recipients.got.values())


@pytest.mark.main_path
async def test_durable_and_clean_members_share_stored_messages(
    durable_broker: Broker, version: int
) -> None:
    broker = durable_broker
    team = [*await members(broker, 2, 2, version=version)]
    clean = await broker.connect(b"clean", clean=True, version=version)
    await clean.subscribe((JOBS, 1))
    publisher = await broker.connect(b"pub", version=version)
    async with acknowledging(*team, clean) as recipients:
        await publisher.deliver(b"t", *numbered(300), qos=2)
        await recipients.have(*numbered(300))
        assert min(map(len, recipients.got.values())) >= 50
    await wait_until_settled(broker)


@pytest.mark.main_path
async def test_groups_and_ordinary_subscriptions_are_separate(broker: Broker, version: int) -> None:
    both = await broker.connect(b"both", version=version)
    await both.subscribe((JOBS, 1), (b"$share/other/t", 1), (b"t", 2), (b"#", 1))
    other = await broker.connect(b"other", version=version)
    await other.subscribe((JOBS, 1))
    publisher = await broker.connect(b"pub", version=version)
    await publisher.deliver(b"t", b"x", b"y", qos=2)
    async with acknowledging(both, other) as recipients:
        await recipients.have(*[b"x", b"y"] * 3)
        assert len(recipients.got[b"other"]) == 1
    await wait_until_settled(broker)


@pytest.mark.main_path
async def test_delivered_qos_is_the_lower_of_published_and_that_of_the_member(
    broker: Broker, version: int
) -> None:
    team = [await broker.connect(b"q%d" % qos, version=version) for qos in range(3)]
    for qos, client in enumerate(team):
        await client.subscribe((JOBS, qos))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"a", b"b", b"c", qos=2)
    for qos, client in enumerate(team):
        (got,) = await client.publishes(1)
        assert (got.qos, got.dup, got.retain) == (qos, False, False)


@pytest.mark.main_path
async def test_a_qos_0_member_gets_only_its_equal_share(broker: Broker) -> None:
    quick, slow = await members(broker, 2)
    passing = await broker.connect(b"passing")
    await passing.subscribe((JOBS, 0))
    publisher = await broker.connect(b"pub")
    async with acknowledging(quick, passing) as recipients:
        await publisher.deliver(b"t", *numbered(30))
        held = await slow.publishes(10, ack=False)
        await recipients.have(*(set(numbered(30)) - {p.payload for p in held}))
        assert [len(got) for got in recipients.got.values()] == [10, 10]


@pytest.mark.main_path
@pytest.mark.promise("P15")
async def test_a_slow_member_holds_no_more_than_its_window(broker: Broker, version: int) -> None:
    slow, quick = await members(broker, 2, version=version)
    publisher = await broker.connect(b"pub")
    async with acknowledging(quick) as recipients:
        await publisher.deliver(b"t", *numbered(1000))
        held = await slow.publishes(100, ack=False)
        await recipients.have(*(set(numbered(1000)) - {p.payload for p in held}))
    await slow.quiet()


async def test_a_backlog_beyond_the_send_quota_stays_in_the_store_and_arrives_in_order(
    durable_broker: Broker, version: int
) -> None:
    (only,) = await members(durable_broker, 1, version=version)
    publisher = await durable_broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(2000))
    held = await only.publishes(100, ack=False)
    await only.quiet()
    group = durable_broker.core.groups.groups[JOBS]
    assert not group.cursor.live
    assert not group.unassigned
    only.send(*(Puback(p.packet_id) for p in held))
    got = [p.payload for p in held] + await only.payloads(1900)
    assert got == numbered(2000)


@pytest.mark.main_path
async def test_a_member_whose_own_messages_fill_its_window_is_the_last_choice(
    broker: Broker,
) -> None:
    (other,) = await members(broker, 1)
    busy = await broker.connect(b"busy")
    await busy.subscribe((JOBS, 1), (b"own", 1))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"own", *numbered(100))
    await busy.publishes(100, ack=False)
    await publisher.deliver(b"t", *numbered(90))
    assert [p.payload for p in await other.publishes(90, ack=False)] == numbered(90)


async def test_own_and_shared_deliveries_take_turns_in_a_full_window(broker: Broker) -> None:
    client = await broker.connect(b"dev")
    await client.subscribe((JOBS, 1), (b"own", 1))
    publisher = await broker.connect(b"pub")
    for n in range(400):
        await publisher.deliver(b"own", b"own")
        await publisher.deliver(b"t", b"%d" % n)
    got = await client.publishes(500)
    assert sum(p.topic == b"t" for p in got) > 100
    assert len(await client.publishes(300)) == 300
    await client.quiet()


@pytest.mark.parametrize("clean", [False, True], ids=["durable", "transient"])
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("waited", [False, True], ids=["live", "waited"])
async def test_a_window_of_1_is_shared_by_own_and_shared_deliveries(
    disk: Backend, clean: bool, qos: int, waited: bool
) -> None:
    """The client sends only acknowledgements, so no other packet can wake the broker."""
    async with running(disk, max_inflight=1) as broker:
        client = await broker.connect(b"c", clean=clean)
        other = await broker.connect(b"other")
        await other.subscribe((JOBS, qos))
        await other.disconnect()
        publisher = await broker.connect()
        if waited:
            await publisher.deliver(b"t", *numbered(20), qos=qos)
        await client.subscribe((JOBS, qos), (b"own", qos))
        if waited and not clean:
            await client.disconnect()
        for payload in numbered(20):
            await publisher.deliver(b"own", b"own" + payload, qos=qos)
            if not waited:
                await publisher.deliver(b"t", payload, qos=qos)
        if waited and not clean:
            client = await broker.connect(b"c")
        got = await client.payloads(40)
        assert [p for p in got if p.startswith(b"own")] == [b"own" + p for p in numbered(20)]
        assert sorted(p for p in got if not p.startswith(b"own")) == sorted(numbered(20))
        if not waited:  # a backlog may have to be read again, which delays the group's messages
            assert got.index(b"0") < got.index(b"own2"), got


@pytest.mark.main_path
@pytest.mark.parametrize("clean", [False, True], ids=["durable", "transient"])
async def test_expired_messages_do_not_block_a_window_of_1(disk: Backend, clean: bool) -> None:
    async with running(disk, max_inflight=1) as broker:
        client = await broker.connect(b"c", clean=clean)
        await client.subscribe((JOBS, 1), (b"own", 1))
        publisher = await broker.connect(version=5)
        brief = Properties(((Property.MESSAGE_EXPIRY_INTERVAL, 1),))
        for payload in numbered(6):
            publisher.publish(b"own", b"late", properties=brief)
            await publisher.next(Puback)
            await publisher.deliver(b"t", payload)
        (first,) = await client.publishes(1, ack=False)
        broker.clock.advance(ms=2000)
        client.send(Puback(first.packet_id))
        assert await client.payloads(6) == numbered(6)


@pytest.mark.main_path
async def test_the_group_waits_while_its_member_has_no_free_packet_id(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    (client,) = await members(broker, 1)
    session = broker.session(b"member-0")
    monkeypatch.setattr("broker_ext.sessions.groups.member.PACKET_IDS", 3)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(6))
    assert session.subscriber.member is not None
    assert session.subscriber.member.quota(1) == 0
    got = await client.publishes(3, ack=False)
    await client.quiet()
    client.send(*(Puback(p.packet_id) for p in got))
    assert await client.payloads(3) == numbered(3, 3)


@pytest.mark.main_path
async def test_a_new_group_gets_no_earlier_or_retained_messages(
    broker: Broker, version: int
) -> None:
    await broker.offline_session(b"sleeper", b"t")
    publisher = await broker.connect(b"pub")
    publisher.publish(b"t", b"old", 1, retain=True)
    await publisher.next(Puback)
    (client,) = await members(broker, 1, version=version)
    await publisher.deliver(b"t", b"new")
    assert await client.payloads(1) == [b"new"]
    await client.quiet()


async def test_shared_order_topic_keeps_each_topic_with_one_member() -> None:
    async with running(shared_order="topic") as broker:
        team = [await broker.connect(b"member-%d" % n) for n in range(3)]
        for client in team:
            await client.subscribe((b"$share/g/t/#", 1))
        publisher = await broker.connect(b"pub")
        for n in range(60):
            await publisher.deliver(b"t/%d" % (n % 6), b"%d" % n)
        by_topic: dict[bytes, set[bytes]] = {}
        for client in team:
            got = await client.publishes(20, ack=False)
            for packet in got:
                by_topic.setdefault(packet.topic, set()).add(client.client_id)
            client.send(*(Puback(p.packet_id) for p in got))
        assert all(len(who) == 1 for who in by_topic.values())
        await broker.turns(lambda: not broker.core.groups.groups[b"$share/g/t/#"].balancer.topics)


# ------------------------------------------------------------------------ malformed and refused


@pytest.mark.parametrize(
    ("name", "plain"),
    [
        (b"$share/g/t", b"t"),
        (b"$share/g/a/+/#", b"a/+/#"),
        (b"$share/g//", b"/"),
        (b"$share/g/$share/h/t", None),
        (b"$share/", None),
        (b"$share/g", None),
        (b"$share/g/", None),
        (b"$share//t", None),
        (b"$share/g+/t", None),
        (b"$share/#/t", None),
        (b"$share/g/a#", None),
    ],
)
def test_filter_of_strips_the_share_prefix_and_rejects_malformed_names(
    name: bytes, plain: bytes | None
) -> None:
    assert filter_of(name) == plain


@pytest.mark.parametrize(
    "name", [b"$share/", b"$share/g", b"$share/g/", b"$share//t", b"$share/+/t"]
)
async def test_a_malformed_shared_filter_is_refused(
    broker: Broker, version: int, name: bytes
) -> None:
    client = await broker.connect(b"dev", version=version)
    codes = await client.subscribe((name, 1), (JOBS, 1))
    assert codes == (b"\x8f\x01" if version == 5 else b"\x80\x01")


async def test_the_acl_checks_the_filter_without_its_share_prefix(
    broker: Broker, version: int
) -> None:
    client = await broker.connect(b"dev", version=version)
    codes = await client.subscribe((b"$share/g/forbidden/x", 1), (b"$share/forbidden/x", 1))
    assert codes == (b"\x87\x01" if version == 5 else b"\x80\x01")


async def test_no_local_on_a_shared_subscription_is_a_protocol_error(broker: Broker) -> None:
    client = await broker.connect(b"dev", version=5)
    client.send_subscribe((JOBS, 1 | 0x04))
    assert (await client.next(Disconnect)).reason == 0x82
    await client.closed()
    assert not broker.core.groups.groups


async def test_connack_does_not_declare_shared_subscriptions_unavailable(broker: Broker) -> None:
    client = await broker.connect(b"dev", version=5)
    assert client.connack.properties is not None
    assert client.connack.properties.get(Property.SHARED_SUBSCRIPTION_AVAILABLE) is None


async def test_each_member_has_its_own_options(broker: Broker) -> None:
    keeps = await broker.connect(b"keeps", version=5)
    await keeps.subscribe(
        (JOBS, 1 | 0x08), properties=Properties(((Property.SUBSCRIPTION_IDENTIFIER, 7),))
    )
    plain = await broker.connect(b"plain", version=5)
    await plain.subscribe((JOBS, 1))
    publisher = await broker.connect(b"pub")
    for _ in range(2):
        publisher.publish(b"t", b"x", 1, retain=True)
        await publisher.next(Puback)
    (one,) = await keeps.publishes(1)
    assert (one.retain, one.properties) == (
        True,
        Properties(((Property.SUBSCRIPTION_IDENTIFIER, 7),)),
    )
    (two,) = await plain.publishes(1)
    assert not two.retain


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("then", ["", "restart", "crash_and_restart"])
async def test_a_resent_message_keeps_its_subscription_identifier_and_retain_flag(
    durable_broker: Broker, qos: int, then: str
) -> None:
    broker = durable_broker
    mine = Properties(((Property.SUBSCRIPTION_IDENTIFIER, 7),))
    client = await broker.connect(b"dev", version=5)
    await client.subscribe((JOBS, qos | 0x08), properties=mine)
    publisher = await broker.connect()
    for payload in numbered(4):
        publisher.publish(b"t", payload, qos, retain=True)
        await publisher.any()
    first = await client.publishes(4, ack=False)
    await client.cut()
    window = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    other = await broker.connect(b"other", version=5, clean=True, properties=window)
    await other.subscribe((JOBS, qos))
    taken = await other.publishes(1, ack=False) if qos == 1 else []
    if then:
        await getattr(broker, then)()
        taken = []
    client = await broker.connect(b"dev", version=5)
    again = await client.publishes(4 - len(taken), ack=False)
    assert any(p.dup for p in again)
    assert [(p.retain, p.properties) for p in first + again] == [(True, mine)] * (8 - len(taken))


async def test_a_message_that_the_acl_denies_to_one_member_goes_to_another() -> None:
    def prepare(broker: Broker) -> None:
        broker.slow = True

    async with running(prepare=prepare) as broker:
        broker.core.router.checks_acl = True
        team = await members(broker, 2)
        refused, allowed = (broker.core.registry.owners[c.client_id] for c in team)

        async def may_not(topic: bytes) -> bool:
            return topic != b"t"

        refused.peer.hooks.may_receive = may_not  # type: ignore[attr-defined]
        publisher = await broker.connect(b"pub")
        async with acknowledging(*team) as recipients:
            await publisher.deliver(b"t", *numbered(20))
            await recipients.have(*numbered(20))
            assert len(recipients.got[allowed.client_id]) == 20
            allowed.peer.hooks.may_receive = may_not  # type: ignore[attr-defined]
            await publisher.deliver(b"t", b"nobody's")
            await publisher.quiet()
            await wait_until_settled(broker)
        assert broker.core.groups.groups[JOBS].cursor.live


async def test_a_message_that_is_too_large_for_one_member_goes_to_another(broker: Broker) -> None:
    small = await broker.connect(
        b"small", version=5, properties=Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))
    )
    await small.subscribe((JOBS, 1))
    large = await broker.connect(b"large", version=5)
    await large.subscribe((JOBS, 1))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *[bytes(200)] * 4)
    assert len(await large.publishes(4)) == 4
    await large.disconnect()
    await publisher.deliver(b"t", bytes(200), b"small")
    assert await small.payloads(1) == [b"small"]
    assert broker.core.metrics.session_dead == 1
    await wait_until_settled(broker)


# ------------------------------------------------------------------------------ members leave


@pytest.mark.main_path
@pytest.mark.parametrize("leaves", ["cut", "disconnect", "clean start", "taken over"])
@pytest.mark.promise("P15")
async def test_qos_1_that_was_not_acknowledged_goes_to_another_member_at_once(
    durable_broker: Broker, version: int, leaves: str
) -> None:
    broker = durable_broker
    first, second = await members(broker, 2, version=version)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(20))
    got = await first.publishes(10, ack=False)
    first.send(Puback(got[0].packet_id))
    await first.quiet()
    async with acknowledging(second) as recipients:
        await recipients.have(*(set(numbered(20)) - {p.payload for p in got}))
        recipients.got[second.client_id].clear()
        if leaves == "cut":
            await first.cut()
        elif leaves == "disconnect":
            await first.disconnect()
        else:
            recipients.add(
                await broker.connect(
                    first.client_id, version=version, clean=leaves == "clean start"
                )
            )
        await recipients.have(*(p.payload for p in got[1:]))
        assert all(payloads == sorted(payloads, key=int) for payloads in recipients.got.values())
    await wait_until_settled(broker)


async def test_a_reassigned_message_has_a_free_packet_id_and_no_dup_flag(
    broker: Broker, version: int
) -> None:
    first, second = await members(broker, 2, version=version)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"one", b"two")
    (one,) = await first.publishes(1, ack=False)
    (two,) = await second.publishes(1, ack=False)
    await first.cut()
    (again,) = await second.publishes(1, ack=False)
    assert (again.payload, again.dup) == (one.payload, False)
    assert again.packet_id != two.packet_id


async def test_qos_1_is_resent_to_the_only_member_with_its_packet_id_and_dup(
    durable_broker: Broker, version: int
) -> None:
    broker = durable_broker
    (first,) = await members(broker, 1, version=version)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(3))
    got = await first.publishes(3, ack=False)
    for restart in (False, True):
        await first.cut()
        if restart:
            await broker.crash_and_restart()
        first = await broker.connect(b"member-0", version=version)
        again = await first.publishes(3, ack=False)
        assert [(p.payload, p.packet_id) for p in again] == [(p.payload, p.packet_id) for p in got]
        assert all(p.dup for p in again)
    first.send(*(Puback(p.packet_id) for p in got))
    await wait_until_settled(broker)
    await first.quiet()


@pytest.mark.main_path
@pytest.mark.promise("P6")
async def test_reassigned_deliveries_are_resent_in_their_order_after_a_crash(durable_broker):
    """During a slow commit, the first member leaves with one sent and two unsent deliveries."""
    broker = durable_broker
    (first,) = await members(broker, 1, version=5)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"0", qos=2)
    await first.publishes(1, ack=False)
    group = broker.core.groups.groups[JOBS]
    (member,) = group.members
    broker.core.router.publish(b"t", b"1", 1)
    broker.core.router.publish(b"t", b"2", 2)
    member.client.peer.congested = True
    second = await broker.subscriber(b"second", (JOBS, 2), version=5)
    slow_commit = broker.store.hang_submit()
    broker.core.router.publish(b"other", b"state", 1, retain=True)
    await asyncio.wait_for(slow_commit.reached.wait(), REPLY_TIMEOUT_S)
    first.send(Disconnect())
    await until(lambda: member not in group.members and group.in_flight == 3)
    slow_commit.release()
    got = await second.publishes(3, ack=False)
    assert [(p.payload, p.qos) for p in got] == [(b"0", 2), (b"1", 1), (b"2", 2)]
    await second.cut()
    await broker.crash_and_restart()
    second = await broker.connect(b"second", version=4)
    again = await second.publishes(3, ack=False)
    assert [(p.payload, p.packet_id) for p in again] == [(p.payload, p.packet_id) for p in got]


@pytest.mark.main_path
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.promise("P15")
async def test_qos_2_that_was_sent_waits_for_its_member(
    durable_broker: Broker, version: int, *, restart: bool
) -> None:
    """[MQTT-4.8.2-4]"""
    broker = durable_broker
    first, second = await members(broker, 2, 2, version=version)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(6), qos=2)
    sent, received, released = await first.publishes(3, ack=False)
    first.send(Pubrec(received.packet_id), Pubrec(released.packet_id))
    await first.next(Pubrel)
    await first.next(Pubrel)
    assert len(await second.payloads(3)) == 3
    await first.cut()
    if restart:
        await broker.crash_and_restart()
        second = await broker.connect(b"member-1", version=version)
        publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"later", qos=2)
    assert await second.payloads(1) == [b"later"]
    await second.quiet()
    first = await broker.connect(b"member-0", version=version)
    packets = [await first.any() for _ in range(3)]
    assert sorted(p.packet_id for p in packets if type(p) is Pubrel) == sorted(
        [received.packet_id, released.packet_id]
    )
    (again,) = (p for p in packets if type(p) is Publish)
    assert (again.packet_id, again.payload, again.dup) == (sent.packet_id, sent.payload, True)
    first.send(Pubcomp(received.packet_id), Pubcomp(released.packet_id), Pubrec(again.packet_id))
    await first.next(Pubrel)
    first.send(Pubcomp(again.packet_id))
    await first.quiet()
    await wait_until_settled(broker)


@pytest.mark.main_path
@pytest.mark.parametrize("ends", ["clean start", "expires", "transient", "restart"])
@pytest.mark.promise("P15")
async def test_qos_2_in_flight_is_not_reassigned_when_its_session_ends(
    durable_broker: Broker, ends: str
) -> None:
    """[MQTT-4.8.2-5]"""
    broker = durable_broker
    second = (await members(broker, 2, 2))[1]
    await (await broker.connect(b"member-0", clean=True)).disconnect()
    first = await broker.connect(
        b"first", version=5, clean=ends in {"transient", "restart"}, expiry=10 * (ends == "expires")
    )
    if ends == "clean start":
        first = await broker.connect(b"first")
    await first.subscribe((JOBS, 2))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(4), qos=2)
    (sent, received) = await first.publishes(2, ack=False)
    first.send(Pubrec(received.packet_id))
    await first.next(Pubrel)
    assert len(await second.payloads(2)) == 2
    await second.quiet()
    await broker.core.committer.drain()
    await first.cut()
    if ends == "clean start":
        await broker.connect(b"first", clean=True)
    elif ends == "expires":
        assert [c.member for c in await claims(broker)] not in ([], [UNRECORDED])
        broker.clock.advance(ms=11_000)
        await broker.core._expire()
    elif ends == "restart":
        await broker.crash_and_restart()
        second = await broker.connect(b"member-1")
    await wait_until_settled(broker)
    await second.quiet()
    del sent


async def test_a_member_that_unsubscribes_finishes_what_was_sent(
    durable_broker: Broker, version: int
) -> None:
    """[MQTT-3.10.4-3]"""
    broker = durable_broker
    first, second = await members(broker, 2, 2, version=version)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(4), qos=2)
    got = await first.publishes(2, ack=False)
    await second.payloads(2)
    await first.unsubscribe(JOBS)
    await publisher.deliver(b"t", *numbered(4, 4), qos=2)
    assert await second.payloads(4) == numbered(4, 4)
    first.send(Pubrec(got[0].packet_id))
    await first.next(Pubrel)
    await first.cut()
    await broker.crash_and_restart()
    first = await broker.connect(b"member-0", version=version)
    assert (await first.next(Pubrel)).packet_id == got[0].packet_id
    again = await first.next(Publish)
    assert (again.packet_id, again.dup) == (got[1].packet_id, True)
    first.send(Pubcomp(got[0].packet_id), Pubrec(again.packet_id))
    await first.next(Pubrel)
    first.send(Pubcomp(again.packet_id))
    await wait_until_settled(broker)
    await first.quiet()


async def test_the_record_stays_until_the_last_member_completes_its_deliveries(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(2), qos=2)
    got = await only.publishes(2, ack=False)
    await only.unsubscribe(JOBS)
    await publisher.deliver(b"t", b"for nobody", qos=2)
    only.send(Pubrec(got[0].packet_id))
    await only.next(Pubrel)
    await only.cut()
    await broker.crash_and_restart()
    assert await claims(broker)
    only = await broker.connect(b"member-0")
    only.send(Pubcomp((await only.next(Pubrel)).packet_id))
    only.send(Pubrec((await only.next(Publish)).packet_id))
    only.send(Pubcomp((await only.next(Pubrel)).packet_id))
    await only.quiet()
    assert await record(broker) is None
    assert not broker.core.groups.groups
    assert await broker.history() in (numbered(2), [])


@pytest.mark.main_path
@pytest.mark.promise("P15")
async def test_qos_2_that_was_claimed_but_not_sent_is_reassigned(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    slow, quick = await members(broker, 2, 2)
    publisher = await broker.connect(b"pub")
    session = broker.session(b"member-0")
    session.peer.congested = True
    group = broker.core.groups.groups[JOBS]
    async with acknowledging(quick) as recipients:
        await publisher.deliver(b"t", b"a", qos=2)
        await recipients.have(b"a")
        session.peer.resume_writing()
        broker.session(b"member-1").peer.pause_writing()
        gate = broker.store.hang_submit()
        publisher.publish(b"t", b"b", 2)
        await gate.reached.wait()
        broker.session(b"member-1").peer.resume_writing()
        assert session.subscriber.member is not None
        assert session.subscriber.member.inflights
        session.peer.congested = True
        gate.release()
        await publisher.next(Pubrec)
        assert session.subscriber.member.ready
        assert recipients.all == [b"a"]
        await slow.cut()
        await recipients.have(b"a", b"b")
    await wait_until_settled(broker)
    assert group.cursor.live


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_message_that_a_member_rejects_is_not_reassigned(broker: Broker, qos: int) -> None:
    """[MQTT-4.8.2-6]"""
    first, second = await members(broker, 2, 2, version=5)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(2), qos=qos)
    (got,) = await first.publishes(1, ack=False)
    first.send(Puback(got.packet_id, 0x83) if qos == 1 else Pubrec(got.packet_id, 0x83))
    await first.quiet()
    assert len(await second.payloads(1)) == 1
    await first.cut()
    await second.quiet()
    await wait_until_settled(broker)


# --------------------------------------------------------------------------------- durability


@pytest.mark.main_path
@pytest.mark.promise("P15")
async def test_a_group_survives_with_nobody_connected(disk: Backend, version: int) -> None:
    async with running(disk) as broker:
        team = await members(broker, 2, version=version)
        for client in team:
            await client.disconnect()
        publisher = await broker.connect(b"pub")
        await publisher.deliver(b"t", *numbered(50))
        await broker.restart()
        publisher = await broker.connect(b"pub")
        await publisher.deliver(b"t", *numbered(50, 50))
        await broker.crash_and_restart()
        clean = await broker.connect(b"clean", clean=True, version=version)
        await clean.subscribe((JOBS, 1))
        got = await clean.payloads(60)
        assert got == numbered(60)
        first = await broker.connect(b"member-0", version=version)
        async with acknowledging(first, clean) as recipients:
            await recipients.have(*numbered(40, 60))
        await wait_until_settled(broker)


async def test_a_group_of_transient_members_costs_no_disk(broker: Broker, version: int) -> None:
    team = await members(broker, 2, 2, version=version, clean=True)
    publisher = await broker.connect(b"pub")
    async with acknowledging(*team) as recipients:
        await publisher.deliver(b"t", *numbered(20), qos=2)
        await recipients.have(*numbered(20))
    assert await broker.history() == []
    assert await record(broker) is None
    for client in team:
        await client.disconnect()
    assert not broker.core.groups.groups


async def test_a_transient_group_queues_in_memory_up_to_the_limit_and_reassigns() -> None:
    async with running(max_queued_messages=1000) as broker:
        first, second = await members(broker, 2, 1, clean=True)
        publisher = await broker.connect(b"pub", clean=True)
        await publisher.deliver(b"t", *numbered(1300))
        assert broker.core.metrics.dropped_queue == 100
        await first.publishes(100, ack=False)
        await first.cut()
        got = await second.payloads(1200)
        assert sorted(map(int, got)) == list(range(1200))
        await second.quiet()
        assert not broker.core.groups.groups[JOBS].unassigned.memory_bytes


async def test_a_group_becomes_durable_with_its_first_durable_member(broker: Broker) -> None:
    (first,) = await members(broker, 1, 2, clean=True)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(2), qos=2)
    held = await first.publishes(2, ack=False)
    durable = await broker.connect(b"durable")
    await durable.subscribe((JOBS, 2))
    assert await broker.history() == []
    for packet in held:
        first.send(Pubrec(packet.packet_id))
        first.send(Pubcomp((await first.next(Pubrel)).packet_id))
    await publisher.deliver(b"t", *numbered(2, 2), qos=2)
    assert await broker.history() == numbered(2, 2)
    async with acknowledging(first, durable) as recipients:
        await recipients.have(*numbered(2, 2))
    await durable.disconnect()
    await first.disconnect()
    await publisher.deliver(b"t", b"kept", qos=2)
    durable = await broker.connect(b"durable")
    assert await durable.payloads(1) == [b"kept"]
    assert await durable.unsubscribe(JOBS) == b""
    await durable.quiet()
    assert await record(broker) is None


@pytest.mark.parametrize("qos", [1, 2])
async def test_a_message_queued_in_memory_is_stored_before_it_goes_to_a_durable_member(
    broker: Broker, qos: int
) -> None:
    """Otherwise, after a crash, the broker would reuse a packet id that the client remembers."""
    window = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    first = await broker.connect(b"first", version=5, clean=True, properties=window)
    await first.subscribe((JOBS, qos))
    publisher = await broker.connect(b"pub", clean=True)
    await publisher.deliver(b"t", *numbered(3), qos=qos)
    await first.publishes(1, ack=False)
    durable = await broker.connect(b"durable")
    await durable.subscribe((JOBS, qos))
    sent = await durable.publishes(2, ack=False)
    assert [packet.payload for packet in sent] == numbered(2, 1)
    await broker.crash_and_restart()
    durable = await broker.connect(b"durable")
    again = await durable.publishes(2, ack=False)
    assert again == [packet._replace(flags=packet.flags | 8) for packet in sent]  # DUP


@pytest.mark.parametrize(("qos", "handed_on"), [(1, [b"1", b"2", b"3"]), (2, [b"2", b"3"])])
async def test_messages_queued_in_memory_are_reassigned_when_a_durable_member_leaves(
    broker: Broker, qos: int, handed_on: list[bytes]
) -> None:
    window = Properties(((Property.RECEIVE_MAXIMUM, 1),))
    first = await broker.connect(b"first", version=5, clean=True, properties=window)
    await first.subscribe((JOBS, qos))
    publisher = await broker.connect(b"pub", clean=True)
    await publisher.deliver(b"t", *numbered(4), qos=qos)
    (held,) = await first.publishes(1, ack=False)
    durable = await broker.connect(b"durable", version=5, expiry=100, properties=window)
    await durable.subscribe((JOBS, qos))
    await durable.publishes(1, ack=False)
    assert len(broker.core.groups.groups[JOBS].unassigned) == 2
    await durable.disconnect()
    first.send(Puback(held.packet_id) if qos == 1 else Pubrec(held.packet_id))
    async with acknowledging(first) as recipients:
        await recipients.have(*handed_on)
    await broker.restart()
    durable = await broker.connect(b"durable", version=5, expiry=100)
    assert await durable.payloads(qos - 1) == [b"1"][: qos - 1]
    await durable.quiet()


@pytest.mark.parametrize("ends", ["unsubscribes", "starts clean", "expires", "asks for QoS 0"])
async def test_the_record_is_deleted_when_the_last_durable_member_leaves_the_group(
    broker: Broker, ends: str
) -> None:
    client = await broker.connect(b"dev", version=5, expiry=10)
    await client.subscribe((JOBS, 1))
    publisher = await broker.connect(b"pub")
    assert await record(broker) is not None
    if ends == "unsubscribes":
        await client.unsubscribe(JOBS)
    elif ends == "asks for QoS 0":
        await client.subscribe((JOBS, 0))
        await publisher.deliver(b"t", b"x")
        assert (await client.publishes(1))[0].qos == 0
    if ends != "unsubscribes":
        await client.disconnect()
    if ends == "starts clean":
        client = await broker.connect(b"dev", clean=True)
    elif ends == "expires":
        broker.clock.advance(ms=11_000)
        await broker.core._expire()
    assert await record(broker) is None
    assert not broker.core.groups.groups
    assert not broker.core.groups.counts
    await publisher.deliver(b"t", b"for nobody")
    assert b"for nobody" not in await broker.history()


@pytest.mark.parametrize("nth", [1, 2, 3])
async def test_a_suback_waits_for_the_record_of_the_group(broker: Broker, nth: int) -> None:
    client = await broker.connect(b"dev")
    gate = broker.store.hang_submit(nth=nth)
    client.send_subscribe((JOBS, 1))
    await gate.reached.wait()
    await client.quiet()
    gate.release()
    await client.next(Suback)
    assert await record(broker) is not None


async def test_the_groups_of_one_subscribe_are_made_in_the_same_commits(broker: Broker) -> None:
    client = await broker.connect(b"dev")
    commits: list[int] = []
    for number in (1, 50):
        before = len(broker.store.batches)
        await client.subscribe(*(b"$share/g/%d/%d" % (number, n) for n in range(number)))
        commits.append(len(broker.store.batches) - before)
    assert commits[1] <= commits[0] + 1


@pytest.mark.parametrize("nth", [1, 2, 3])
async def test_a_subscribe_whose_group_cannot_be_saved_changes_nothing(
    broker: Broker, nth: int
) -> None:
    client = await broker.connect(b"dev")
    broker.store.fail_submit(StoreFull("no space"), nth=nth)
    assert await client.subscribe((JOBS, 1)) == b"\x80"
    assert not broker.core.groups.counts
    await broker.turns(lambda: broker.core.committer.failing_since is None)
    assert await record(broker) is None
    assert not broker.core.groups.groups
    assert await client.subscribe((JOBS, 1)) == b"\x01"
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"x")
    assert await client.payloads(1) == [b"x"]


async def test_a_group_record_without_members_is_deleted_at_start(durable_broker: Broker) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1)
    await only.disconnect()
    group = broker.core.groups.groups[JOBS]
    session = await broker.connect(b"member-0")
    owner = broker.session(b"member-0")
    # the crash is between the two writes of an UNSUBSCRIBE
    from storage.api import Unsubscribe  # noqa: PLC0415

    await broker.core.committer.apply(
        Unsubscribe(owner.consumer_id, owner.incarnation, (group.name,))
    )
    assert await record(broker) is not None
    await broker.crash_and_restart()
    assert await record(broker) is None
    del session


async def test_offline_members_do_not_keep_delivered_messages_in_the_history(
    broker: Broker,
) -> None:
    team = await members(broker, 2)
    await team[0].disconnect()
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(20))
    assert len(await team[1].payloads(20)) == 20
    await wait_until_settled(broker)
    broker.core._checkpoint()
    await broker.core.committer.drain()
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert await broker.history() == []
    await publisher.deliver(b"t", *numbered(20, 20))
    await team[1].disconnect()
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert len(await broker.history()) == 20
    client = await broker.connect(b"member-0")
    assert client.connack.session_present
    assert await client.payloads(20) == numbered(20, 20)


async def test_a_group_continues_with_the_remaining_messages_after_pruning(
    durable_broker: Broker, caplog: pytest.LogCaptureFixture
) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1)
    await only.disconnect()
    publisher = await broker.connect(b"pub")
    for n in range(20):
        await publisher.deliver(b"t", b"%d" % n)
    await broker.restart(max_messages=5)
    await run_retention(broker.core)
    assert broker.core.metrics.dropped_retention == 15
    assert "skipped client=" in caplog.text
    await broker.restart()
    only = await broker.connect(b"member-0")
    assert only.connack.session_present
    assert await only.payloads(5) == numbered(5, 15)
    await only.quiet()


async def test_pruned_in_flight_messages_are_skipped_and_counted_as_a_gap(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1, 2)
    publisher = await broker.connect(b"pub")
    for n in range(4):
        await publisher.deliver(b"t", b"%d" % n, qos=2)
    await only.publishes(4, ack=False)
    await only.cut()
    await broker.restart(max_messages=2)
    await run_retention(broker.core)
    only = await broker.connect(b"member-0")
    got = await only.publishes(2)
    assert [p.payload for p in got] == numbered(2, 2)
    assert all(p.dup for p in got)
    await only.quiet()
    assert broker.core.metrics.gaps >= 1
    await wait_until_settled(broker)


async def test_pubrel_is_sent_only_after_the_pubrec_is_committed(durable_broker: Broker) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"x", qos=2)
    (got,) = await only.publishes(1, ack=False)
    gate = broker.store.hang_submit()
    only.send(Pubrec(got.packet_id))
    await gate.reached.wait()
    await only.quiet()
    gate.release()
    await only.next(Pubrel)
    (claim,) = await claims(broker)
    assert [d.state for d in claim.deliveries] == [RECEIVED]
    assert claim.member == broker.session(b"member-0").consumer_id


async def test_no_delivery_before_its_claim_is_committed(broker: Broker, version: int) -> None:
    team = await members(broker, 2, version=version)
    publisher = await broker.connect(b"pub")
    gate = broker.store.hang_submit()
    publisher.publish(b"t", b"x", 1)
    await gate.reached.wait()
    for client in team:
        await client.quiet()
    gate.release()
    await publisher.next(Puback)
    async with acknowledging(*team) as recipients:
        await recipients.have(b"x")


async def test_a_fenced_group_reloads_its_record_and_loses_nothing(
    broker: Broker,
) -> None:
    first, second = await members(broker, 2, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(2), qos=2)
    (sent,) = await first.publishes(1, ack=False)
    await second.payloads(1)
    await second.quiet()  # wait for the PUBCOMP, so that only one write is fenced
    await broker.core.committer.drain()
    client_id = broker.core.groups.groups[JOBS].record.client_id
    await broker.core.committer.apply(Acquire(client_id, b"x" * 16, GROUP, broker.clock.now_ms()))
    await publisher.deliver(b"t", b"3", qos=2)
    await first.closed()
    await second.closed()
    first, second = await broker.connect(b"member-0"), await broker.connect(b"member-1")
    again = await first.next(Publish)
    assert (again.packet_id, again.dup, again.payload) == (sent.packet_id, True, sent.payload)
    first.send(Pubrec(sent.packet_id))
    async with acknowledging(first, second) as recipients:
        await recipients.have(b"3")
        await publisher.deliver(b"t", *numbered(10, 10), qos=2)
        await recipients.have(b"3", *numbered(10, 10))
        await wait_until_settled(broker)
    assert broker.core.metrics.fenced == 1


async def test_several_fenced_writes_reload_a_group_only_once(broker: Broker) -> None:
    (only,) = await members(broker, 1)
    group = broker.core.groups.groups[JOBS]
    await broker.core.committer.drain()
    before = len(broker.store.batches)
    for _ in range(2):
        group.fenced(Fenced(group.record.consumer_id))
    await only.closed()
    await broker.core.groups._reloading.wait()
    ops = [op for batch in broker.store.batches[before:] for op in batch.ops]
    assert sum(isinstance(op, Acquire) for op in ops) == 1


async def test_a_reloaded_group_keeps_the_qos_2_delivery_of_an_offline_member(
    broker: Broker,
) -> None:
    other, away = await members(broker, 2, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"1", qos=2)
    (sent,) = await away.publishes(1, ack=False)
    await away.cut()
    await broker.core.committer.drain()
    client_id = broker.core.groups.groups[JOBS].record.client_id
    await broker.core.committer.apply(Acquire(client_id, b"x" * 16, GROUP, broker.clock.now_ms()))
    await publisher.deliver(b"t", b"2", qos=2)
    await other.closed()
    away = await broker.connect(b"member-1")
    again = await away.next(Publish)
    assert (again.packet_id, again.dup, again.payload) == (sent.packet_id, True, b"1")
    away.send(Pubrec(sent.packet_id))
    while type(packet := await away.any()) is Publish:
        assert packet.payload == b"2"
    assert packet == Pubrel(sent.packet_id)


async def test_members_that_leave_while_the_history_is_read_lose_nothing(
    durable_broker: Broker,
) -> None:
    broker = durable_broker
    (only,) = await members(broker, 1)
    await only.disconnect()
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(1000))
    await broker.restart()  # empties the cache of recent messages
    read = broker.store.hang_read()
    only = await broker.connect(b"member-0")
    await read.reached.wait()
    await only.cut()
    read.release()
    group = broker.core.groups.groups[JOBS]
    await broker.turns(lambda: group.cursor.reading is None)
    only = await broker.connect(b"member-0")
    assert await only.payloads(1000) == numbered(1000)


async def test_no_message_is_lost_if_a_qos_0_member_leaves_before_the_commit(
    broker: Broker,
) -> None:
    (durable,) = await members(broker, 1)
    await durable.disconnect()
    passing = await broker.connect(b"passing", clean=True)
    await passing.subscribe((JOBS, 0))
    publisher = await broker.connect(b"pub")
    gate = broker.store.hang_submit()
    publisher.publish(b"t", b"x", 1)
    await gate.reached.wait()
    await passing.cut()
    gate.release()
    await publisher.next(Puback)
    durable = await broker.connect(b"member-0")
    assert await durable.payloads(1) == [b"x"]
    await wait_until_settled(broker)


async def test_acknowledged_messages_are_pruned_while_all_members_are_offline(
    broker: Broker,
) -> None:
    team = await members(broker, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(20))
    for client in team:
        await client.payloads(10)
        await client.disconnect()
    await broker.core.committer.drain()
    broker.clock.advance(ms=1)
    await run_retention(broker.core)
    assert await broker.history() == []


@pytest.mark.parametrize("restart", [False, True])
async def test_a_group_that_was_offline_gets_the_last_value_of_each_topic(
    disk: Backend, *, restart: bool
) -> None:
    rules = (FilterRule(b"t/#", keep_latest=True),)
    async with running(disk, filters=rules) as broker:
        name = b"$share/g/t/#"
        await broker.offline_session(b"dev", name)
        publisher = await broker.connect(b"pub")
        for n in range(10):
            await publisher.deliver(b"t/%d" % (n % 2), b"%d" % n)
        await publisher.disconnect()
        if restart:
            await broker.crash_and_restart()
        client = await broker.connect(b"dev")
        assert await client.payloads(2) == [b"8", b"9"]
        await client.quiet()


# ------------------------------------------------------------------------------ checked resume


async def stop_with_backlog(broker: Broker) -> None:
    """Stop the broker while the group has one message in flight and twenty queued messages."""
    (only,) = await members(broker, 1, 2)
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"0", qos=2)
    await only.publishes(1, ack=False)
    await only.cut()
    await publisher.deliver(b"t", *numbered(20, 1), qos=2)
    await publisher.disconnect()
    await broker.stop()


async def test_a_group_resumes_after_a_restore_and_adopts_the_new_generation(
    broker: Broker,
) -> None:
    await stop_with_backlog(broker)
    assert isinstance(broker.store.inner, MemoryStore)
    restore(broker.store.inner, "f" * 32)
    await broker.start()
    assert broker.core.metrics.rebound == 1
    only = await broker.connect(b"member-0")
    assert only.connack.session_present
    assert await only.payloads(21) == numbered(21)
    await wait_until_settled(broker)
    found = await record(broker)
    assert found is not None
    assert found.consumer.generation == "f" * 32


async def test_on_generation_change_reset_resets_a_group_after_a_restore(
    broker: Broker,
) -> None:
    await stop_with_backlog(broker)
    assert isinstance(broker.store.inner, MemoryStore)
    restore(broker.store.inner, "f" * 32)
    await broker.start(on_generation_change="reset")
    assert broker.core.metrics.resets == {"generation-changed": 1}
    assert await claims(broker) == ()
    # The session of the only member is reset too, which deletes the group.
    only = await broker.connect(b"member-0")
    assert not only.connack.session_present
    assert await record(broker) is None
    assert not broker.core.router.audience(b"t").log


async def test_a_group_with_a_position_beyond_the_head_is_reset(broker: Broker) -> None:
    await stop_with_backlog(broker)
    assert isinstance(broker.store.inner, MemoryStore)
    consumers = broker.store.inner._tables.consumers
    client_id = next(name for name in consumers if name.startswith(GROUP))
    ahead = replace(consumers[client_id].consumer, cursor=21)
    consumers[client_id] = replace(consumers[client_id], consumer=ahead)
    lose_tail(broker.store.inner, 10)
    await broker.start()
    assert broker.core.metrics.resets == {"position-ahead": 1}
    other = await broker.connect(b"other", clean=True)
    await other.subscribe((JOBS, 2))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"new", qos=2)
    assert await other.payloads(1) == [b"new"]


async def test_a_group_whose_record_is_missing_is_reset(broker: Broker) -> None:
    await stop_with_backlog(broker)
    assert isinstance(broker.store.inner, MemoryStore)
    consumers = broker.store.inner._tables.consumers
    gone = consumers.pop(next(name for name in consumers if name.startswith(GROUP)))
    del broker.store.inner._tables.names[gone.consumer.id]
    await broker.start()
    assert broker.core.metrics.resets == {"record-missing": 1}
    only = await broker.connect(b"member-0")
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"new", qos=2)
    assert await only.payloads(1) == [b"new"]
    await wait_until_settled(broker)


async def test_a_damaged_group_record_resets_only_that_group(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await broker.offline_session(b"dev", JOBS, b"$share/h/u")
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"1")
    await publisher.deliver(b"u", b"2")
    found = await record(broker)
    assert found is not None
    await broker.stop()
    acquire = Groups._acquire

    async def damaged(shared: Groups, client_id: bytes) -> Acquired:
        if client_id == found.consumer.client_id:
            raise RecordDamaged(found.consumer.id)
        return await acquire(shared, client_id)

    monkeypatch.setattr(Groups, "_acquire", damaged)
    await broker.start()
    assert "cannot be read" in caplog.text
    assert broker.core.metrics.resets == {"record-missing": 1}
    client = await broker.connect(b"dev")
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", b"3")
    assert sorted(await client.payloads(2)) == [b"2", b"3"]
    await client.quiet()


# ---------------------------------------------------------------------------------- operators


async def test_an_operator_sees_how_far_groups_are_behind(broker: Broker) -> None:
    (only,) = await members(broker, 1, 2)
    await only.subscribe((b"$share/h/t", 1))
    clean = await broker.connect(b"clean", clean=True)
    await clean.subscribe((b"$share/i/other", 1))
    publisher = await broker.connect(b"pub")
    await publisher.deliver(b"t", *numbered(3), qos=2)
    await only.publishes(6, ack=False)
    page = await groups(broker.core, limit=2)
    assert [row["name"] for row in page["groups"]] == ["$share/g/t", "$share/h/t"]
    assert page["groups"][0] == {
        "name": "$share/g/t",
        "durable": True,
        "members": 1,
        "durable_members": 1,
        "backlog": 3,
        "lag": 0,
        "waiting": 0,
        "under_way": 3,
    }
    rest = await groups(broker.core, after=page["next"])
    assert [row["name"] for row in rest["groups"]] == ["$share/i/other"]
    assert (rest["next"], rest["groups"][0]["durable"]) == ("", False)
    await only.cut()
    await publisher.deliver(b"t", b"more")
    left = (await groups(broker.core))["groups"]
    assert [(row["members"], row["lag"], row["waiting"]) for row in left[:2]] == [
        (0, 1, 0),  # what was sent with QoS 2 waits for its member
        (0, 1, 3),
    ]
    assert all(row["client_id"][0] != "\0" for row in (await sessions(broker.core))["sessions"])


async def test_messages_wait_for_a_member_with_more_in_flight_than_its_receive_maximum(
    broker: Broker,
) -> None:
    """The member reconnects with a smaller window. That must not make messages undeliverable."""
    for name in (b"n", b"m"):
        member = await broker.connect(name, version=5)
        await member.subscribe((JOBS, 2))
        if name == b"n":
            await member.disconnect()
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"t", *numbered(20), qos=2)
    left = await member.publishes(20, ack=False)
    await member.cut()
    await publisher.deliver(b"t", *numbered(10, 20))
    await broker.restart()
    gate = broker.store.hang_read()
    other = await broker.connect(b"n", version=5)
    await gate.reached.wait()
    await other.cut()
    window = Properties(((Property.RECEIVE_MAXIMUM, 3),))
    member = await broker.connect(b"m", version=5, properties=window)
    gate.release()
    got = await member.publishes(30)
    assert [p.packet_id for p in got[:20]] == [p.packet_id for p in left]
    assert [p.payload for p in got] == numbered(30)
    assert broker.core.metrics.too_large == broker.core.metrics.session_dead == 0


@pytest.mark.parametrize("withheld_max", [3, 1024])
@pytest.mark.parametrize("packet_bytes_max", [0, 4])
async def test_a_denied_member_cannot_drop_the_backlog_of_an_offline_member(
    broker, monkeypatch, withheld_max, packet_bytes_max
):
    async def may_receive(_topic):
        return False

    monkeypatch.setattr("broker_ext.sessions.groups.group.WITHHELD_MAX", withheld_max)
    broker.core.router.checks_acl = True
    await broker.offline_session(b"worker", JOBS)
    publisher, other = await broker.connect(b"pub"), await broker.connect(b"other", clean=True)
    await publisher.deliver(b"t", *numbered(20))
    broker.session(b"other").peer.hooks.may_receive = may_receive
    broker.session(b"other").subscriber.sender.packet_bytes_max = packet_bytes_max
    await other.subscribe((JOBS, 1))
    withheld = broker.core.groups.groups[JOBS].unassigned.withheld
    await broker.turns(lambda: len(withheld) == min(withheld_max, 20))
    await other.quiet()
    worker = await broker.connect(b"worker")
    assert sorted(await worker.payloads(20)) == sorted(numbered(20))
    assert broker.core.metrics.forbidden == 0
