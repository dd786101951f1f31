"""Who may join a shared subscription, and what becomes of messages that members are denied."""

import pytest
from amqtt.broker import Broker
from amqtt.contexts import Action
from amqtt.plugins.base import BaseTopicPlugin

from broker_ext import DurableSessionPlugin
from broker_ext.access.acl import read_acl
from broker_ext.access.acl_doubts import confirmed
from broker_ext.plugin.topic_checks import TopicChecks
from broker_ext.plugin.views import SessionView
from broker_ext.sessions.groups.member import GroupRecord
from broker_ext.wire import Puback
from tests.broker_ext.access.deployment import ANY_ID, TCP, deployed, users, write
from tests.support.amqtt_broker import DURABLE
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

JOBS = b"$share/workers/jobs/#"
WORKER = "user worker\ntopic readwrite jobs/#\n"
ACCESS = {"acl_file": "acl", "password_file": "passwd"}


@pytest.mark.main_path
@pytest.mark.parametrize(
    ("rules", "topic_filter", "reads"),
    [
        ("topic read jobs/#", b"jobs/+", "all"),
        ("topic write jobs/#", b"jobs/+", "none"),
        ("topic read jobs/+", b"jobs/#", "some"),
        ("pattern read jobs/%u", b"jobs/+", "some"),
        ("pattern read jobs/%u", b"jobs/ann", "all"),
        ("topic read #\ntopic deny jobs/secret", b"jobs/+", "some"),
        ("pattern read #\ntopic deny +/secret", b"jobs/+", "some"),
        ("pattern read #\npattern deny jobs/%c", b"jobs/+", "some"),
        ("pattern read #\ntopic deny jobs/#", b"jobs/+", "none"),
        ("topic read +/a/#\ntopic deny jobs/a", b"jobs/+", "none"),
        ("topic read +/a/#\ntopic deny jobs/a", b"jobs/#", "some"),
        ("topic read jobs/#\npattern deny #", b"jobs/+", "all"),
        ("topic read #\ntopic deny $SYS/#", b"#", "all"),
        ("topic read #", b"$events/#", "none"),
    ],
)
@pytest.mark.parametrize("has_shards", [False, True])
def test_joining_needs_read_access_to_some_topics_or_with_shards_to_all(
    rules, topic_filter, reads, has_shards
):
    acl = read_acl(write("acl", confirmed(f"user ann\n{rules}\n")))
    checks = TopicChecks([], None, has_shards=has_shards)
    checks.factories.append(lambda _: acl.of(b"ann", b"phone"))
    permissions = checks.acl_of(SessionView())
    may_join = reads == "all" if has_shards else reads != "none"
    assert permissions.may_subscribe(b"$share/g/" + topic_filter) is may_join
    assert permissions.may_subscribe(topic_filter)


@pytest.mark.main_path
@pytest.mark.parametrize("was_member", [False, True])
async def test_a_client_without_read_access_leaves_the_backlog_alone(was_member):
    write("passwd", users("worker", "sensor"))
    write("acl", "pattern read jobs/#\n" + WORKER)
    async with deployed(access=ACCESS) as broker:
        worker, sensor = await broker.login(b"worker"), await broker.login(b"sensor")
        await worker.subscribe(JOBS)
        await worker.close()
        await broker.event("disconnected")
        if was_member:
            assert await sensor.subscribe(JOBS) == b"\x01"
        write("acl", WORKER + "pattern read status/%u\n")
        await broker.reload()
        if not was_member:
            assert await sensor.subscribe(JOBS) == b"\x80"
        assert (await broker.event("denied")).client_id == "sensor"
        now_ms = broker.core.committer.clock.now_ms()
        *_, problem = broker.core.events.problems.of("sensor", now_ms, is_online=True)
        assert f"denies the shared subscription '{JOBS.decode()}'" in problem.text
        sender = await broker.login(b"worker", client_id=b"sender")
        await sender.deliver(b"jobs/print", b"1", b"2", b"3")
        await sensor.quiet()
        assert await (await broker.login(b"worker")).payloads(3) == [b"1", b"2", b"3"]


class NobodyReceivesKeys(BaseTopicPlugin):
    async def topic_filtering(self, *, topic=None, action=None, **_):
        return action != Action.RECEIVE or topic != "jobs/keys"


async def add_offline_member(broker, user, client_id):
    before = len(broker.core.events.after(kind="disconnected"))
    member = await broker.login(user, client_id=client_id)
    assert await member.subscribe(JOBS) == b"\x01"
    await member.close()
    await broker.event("disconnected", before + 1)


@pytest.mark.parametrize(
    ("retired_user", "denial"), [(b"worker", "file"), (b"other", "file"), (b"worker", "plugin")]
)
async def test_messages_that_no_member_may_read_do_not_stop_the_group(
    monkeypatch, retired_user, denial
):
    monkeypatch.setattr("broker_ext.sessions.groups.group.WITHHELD_MAX", 3)
    write("passwd", users("worker", "other", "sender"))
    rules = "pattern read jobs/#\nuser sender\ntopic write jobs/#\n"
    write("acl", "pattern deny jobs/keys\n" + rules if denial == "file" else rules)
    plugins = {f"{__name__}.NobodyReceivesKeys": {}} if denial == "plugin" else {}
    async with deployed(access=ACCESS, plugins=plugins) as broker:
        await add_offline_member(broker, retired_user, b"retired")
    async with deployed(access=ACCESS, plugins=plugins) as broker:
        worker, sender = await broker.login(b"worker"), await broker.login(b"sender")
        assert await worker.subscribe(JOBS) == b"\x01"
        await sender.deliver(b"jobs/keys", *10 * [b"hidden"])
        await until(lambda: broker.core.metrics.forbidden == (7 if denial == "plugin" else 10))
        await sender.deliver(b"jobs/print", b"1")
        assert await worker.payloads(1) == [b"1"]


@pytest.mark.main_path
@pytest.mark.promise("P15")
@pytest.mark.parametrize("offline_user", [b"worker", b"other"])
async def test_a_denied_message_waits_for_a_member_with_other_rights(
    monkeypatch, caplog, offline_user
):
    """The authorized member replaces a deleted member, so the member count stays the same."""
    monkeypatch.setattr("broker_ext.sessions.groups.group.WITHHELD_MAX", 2)
    write("passwd", users("worker", "other", "sender"))
    write("acl", "pattern read jobs/%c\nuser sender\ntopic write jobs/#\n")
    async with deployed(access=ACCESS | ANY_ID) as broker:
        await add_offline_member(broker, offline_user, b"retired")
        worker, sender = await broker.login(b"worker"), await broker.login(b"sender")
        await worker.subscribe(JOBS)
        await sender.deliver(b"jobs/printer", b"for nobody")
        await until(lambda: broker.core.metrics.forbidden)
        await broker.core.forget(b"retired")
        await add_offline_member(broker, offline_user, b"printer")
        await sender.deliver(b"jobs/printer", b"1", b"2", b"3")
        await until(lambda: "waits for an offline member" in caplog.text)
        printer = await broker.login(offline_user, client_id=b"printer")
        assert sorted(await printer.payloads(3)) == [b"1", b"2", b"3"]


async def give_jobs_to(broker, user):
    for_all = "pattern read jobs/any\npattern readwrite news\n"
    write("acl", f"{for_all}{WORKER}user {user}\ntopic read jobs/print\n")
    await broker.reload()


@pytest.mark.main_path
@pytest.mark.promise("P15")
@pytest.mark.parametrize("readers", [["north"], ["mistyped", "south"]], ids=["rollback", "typo"])
async def test_a_withheld_message_reaches_the_member_that_the_last_reload_allows(readers):
    write("passwd", users("north", "south", "worker"))
    write("acl", WORKER)
    async with deployed(access=ACCESS, max_inflight=1) as broker:
        await give_jobs_to(broker, "north")
        await add_offline_member(broker, b"south", b"south")
        north, sender = await broker.login(b"north"), await broker.login(b"worker")
        await north.subscribe(b"news")
        await sender.deliver(b"news", b"fills the window")
        (blocking,) = await north.publishes(1, ack=False)
        await north.subscribe(JOBS)
        await sender.deliver(b"jobs/print", b"job")  # is assigned to north, but not sent yet
        await give_jobs_to(broker, "south")
        north.send(Puback(blocking.packet_id))
        group = broker.core.groups.groups[JOBS]
        # the end of the lookup checks the message again, which the mistyped ACL would deny to all
        await until(lambda: group.unassigned.withheld and not group._offline.is_loading)
        for user in readers:
            await give_jobs_to(broker, user)
        members = {"north": north, "south": await broker.login(b"south")}
        assert await members[readers[-1]].payloads(1) == [b"job"]
        assert not broker.core.metrics.forbidden


@pytest.mark.promise("P15")
async def test_a_reassigned_message_returns_to_the_member_that_a_reload_allows_again():
    write("passwd", users("north", "south", "worker"))
    write("acl", WORKER)
    async with deployed(access=ACCESS, max_inflight=1) as broker:
        await give_jobs_to(broker, "north")
        north, south = await broker.login(b"north"), await broker.login(b"south")
        sender = await broker.login(b"worker")
        for member in (north, south):
            await member.subscribe(b"news", JOBS)
        await sender.deliver(b"news", b"fills the window")
        (blocks_north,) = await north.publishes(1, ack=False)
        (blocks_south,) = await south.publishes(1, ack=False)
        await sender.deliver(b"jobs/print", b"job")  # is assigned to north, but not sent yet
        await give_jobs_to(broker, "south")
        north.send(Puback(blocks_north.packet_id))
        await until(lambda: broker.core.registry.owners[b"south"].subscriber.member.count)
        await give_jobs_to(broker, "north")
        south.send(Puback(blocks_south.packet_id))
        assert await north.payloads(1) == [b"job"]
        assert not broker.core.metrics.forbidden


class OnlyPrinterReceives(BaseTopicPlugin):
    async def topic_filtering(self, *, session=None, action=None, **_):
        return action != Action.RECEIVE or session.client_id == "printer"


async def test_a_plugin_that_decides_by_client_id_loses_no_message(monkeypatch):
    monkeypatch.setattr("broker_ext.sessions.groups.group.WITHHELD_MAX", 2)
    letters, add_dead_letter = [], GroupRecord.add_dead_letter

    def note_letter(record, letter):
        letters.append(letter.message.payload)
        add_dead_letter(record, letter)

    monkeypatch.setattr(GroupRecord, "add_dead_letter", note_letter)
    write("passwd", users("worker", "sender"))
    plugins = {f"{__name__}.OnlyPrinterReceives": {}}
    async with deployed(access={"password_file": "passwd"}, plugins=plugins) as broker:
        await add_offline_member(broker, b"worker", b"printer")
        worker, sender = await broker.login(b"worker"), await broker.login(b"sender")
        await worker.subscribe(JOBS)
        await sender.deliver(b"jobs/print", b"1", b"2", b"3")
        await until(lambda: broker.core.metrics.forbidden)
        assert letters == [b"3"]
        printer = await broker.login(b"worker", client_id=b"printer")
        assert await printer.payloads(2) == [b"1", b"2"]


@pytest.mark.parametrize("is_online", [False, True])
async def test_a_qos2_message_is_never_claimed_for_a_denied_member(monkeypatch, is_online):
    """After a crash, a claimed QoS 2 message could not be given to another member."""
    claimed_for, claim = set(), GroupRecord.claim

    def note_claim(record, inflight):
        if inflight.member is not None:
            claimed_for.add(inflight.member.client.id)
        claim(record, inflight)

    monkeypatch.setattr(GroupRecord, "claim", note_claim)
    write("passwd", users("printer", "scanner", "sender"))
    write("acl", "pattern read jobs/%u\nuser sender\ntopic write jobs/#\n")
    async with deployed(access=ACCESS) as broker:
        await add_offline_member(broker, b"printer", b"printer")
        printer = await broker.login(b"printer") if is_online else None
        scanner, sender = await broker.login(b"scanner"), await broker.login(b"sender")
        await scanner.subscribe((JOBS, 2))
        await sender.deliver(b"jobs/printer", b"1", b"2", b"3", qos=2)
        printer = printer or await broker.login(b"printer")
        assert await printer.payloads(3) == [b"1", b"2", b"3"]
        assert claimed_for == {b"printer"}


class OnlyWorkerReceives(BaseTopicPlugin):
    async def topic_filtering(self, *, session=None, action=None, **_):
        return action != Action.RECEIVE or session.username == "worker"


PLUGINS = {f"{__name__}.OnlyWorkerReceives": {}}


async def test_a_client_cannot_share_a_topic_that_a_plugin_denies_it():
    write("passwd", users("worker", "sensor"))
    async with deployed(access={"password_file": "passwd"}, plugins=PLUGINS) as broker:
        worker, sensor = await broker.login(b"worker"), await broker.login(b"sensor")
        assert await worker.subscribe(b"$share/g/jobs") == b"\x01"
        assert await sensor.subscribe(b"$share/g/jobs", b"jobs") == b"\x80\x01"


@pytest.mark.parametrize(
    ("options", "user", "may_join"),
    [({}, b"sensor", True), ({"shards": 2}, b"sensor", False), ({"shards": 2}, b"worker", True)],
)
async def test_only_shards_ask_a_plugin_who_may_receive_wildcards(options, user, may_join):
    broker = Broker({"listeners": {"default": TCP}, "plugins": PLUGINS | {DURABLE: options}})
    plugins, _ = DurableSessionPlugin.of(broker)._service.setup.load()
    view = SessionView()
    view.identify(user)
    assert await plugins.topics.ask_subscribe(view, JOBS) is may_join


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("clean", [False, True])
async def test_a_topic_that_only_one_member_may_read_stays_in_order(qos, clean):
    write("passwd", users("worker", "helper"))
    write("acl", WORKER + "user helper\ntopic read jobs/#\ntopic deny jobs/payroll\n")
    async with deployed(access=ACCESS, max_inflight=5) as broker:
        worker = await broker.login(b"worker", clean=clean)
        helper = await broker.login(b"helper", clean=clean)
        for member in (worker, helper):
            await member.subscribe((JOBS, 2))
        sender = await broker.login(b"worker", client_id=b"sender")
        numbers = [b"%d" % number for number in range(20)]
        await sender.deliver(b"jobs/payroll", *numbers, qos=qos)
        assert await worker.payloads(20) == numbers
        await helper.quiet()
