"""The admin API, which the commands and the dashboard share, omits and invents nothing."""

import asyncio

import pytest

from broker_ext.admin import client, routes
from broker_ext.admin.all_shards.link import SocketLink
from broker_ext.admin.errors import NoAnswer, OperationRefused
from broker_ext.admin.health import Health
from broker_ext.admin.overview import events, retained
from broker_ext.admin.session_changes import forget
from broker_ext.admin.sessions import session
from broker_ext.metrics.events import OF_ONE_MAX
from tests.broker_ext.admin.all_shards.fleet import fleet_in
from tests.broker_ext.admin.fake_cluster import OWNER, STANDBY, FakeCluster
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.admin.steps import delay_operation, samples
from tests.support.processes import run, serving


@pytest.mark.parametrize(
    ("kind", "part"),
    [("sink_paused", "sink"), ("bridge_disconnected", "bridge"), ("node_unfit", "node")],
)
async def test_a_flapping_sink_bridge_or_node_hides_no_event_of_another(broker, kind, part):
    for name in ("a", "b", *["c"] * (OF_ONE_MAX + 1)):
        broker.core.events.add(kind, **{part: name}, to="there", why="it is down")
    page = await events(broker.core, per_client=2)
    assert [(one["about"][part], one.get("omitted")) for one in page["events"]] == [
        ("a", None),
        ("b", None),
        ("c", OF_ONE_MAX - 2),
        ("c", None),
    ]


async def test_all_retained_messages_are_listed_unless_a_filter_is_given(broker):
    for topic in (b"!", b"$app/conf", b"door"):
        broker.core.retained.keep(topic, b"1", 0)
    broker.core.retained.keep(b"expired", b"1", 0, expires_ms=broker.clock.now_ms())

    async def topics(**given):
        page = await retained(broker.core, **given)
        return [one["topic"] for one in page["retained"]], page["next"]

    assert await topics(limit=2) == (["!", "$app/conf"], "$app/conf")
    assert await topics(after="$app/conf") == (["door"], "")
    assert await topics(topic_filter="#") == (["!", "door"], "")


@pytest.mark.thorough
def test_the_command_lists_a_dollar_topic_and_deletes_it_only_by_name(tmp_path):
    data = ("--data", str(tmp_path / "data"))
    with serving(*data, "--bind", "127.0.0.1:0"):
        assert "QoS 0 subscription" in run("publish", "$app/conf", "1", "--retain", *data).out
        assert run("retained", "#", "--delete", *data).out == "0 retained messages deleted\n"
        assert "$app/conf" in run("retained", *data).out
        assert run("retained", "$app/#", "--delete", *data).out == "1 retained message deleted\n"


async def test_a_clean_session_reports_what_its_deletion_loses(broker):
    await broker.subscriber(b"panel", b"a", (b"b", 0), b"$share/g/jobs", clean=True)
    publisher = await broker.connect(clean=True)
    await publisher.deliver(b"jobs", b"returns to the group")
    await publisher.deliver(b"a", b"in flight")
    broker.session(b"panel").peer.pause_writing()
    await publisher.deliver(b"a", b"queued")
    await publisher.deliver(b"b", b"queued", qos=0)
    await publisher.quiet()
    row = await session(broker.core, client_id="panel")
    assert {one["filter"] for one in row["subscriptions"]} == {"a", "b", "$share/g/jobs"}
    (found,) = (await forget(broker.core, client_id="panel", dry_run=True))["sessions"]
    assert row["waits"] == found["waits"] == 3
    broker.session(b"panel").peer.resume_writing()


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "advice"), [("publish", "it may have been carried out"), ("trace", "try again")]
)
async def test_only_a_read_that_times_out_is_to_be_repeated(
    broker, tmp_path, monkeypatch, name, advice
):
    delay_operation(monkeypatch, name, 3600)
    monkeypatch.setattr(routes, "ANSWER_S", 1)
    async with admin_listener_of(broker, tmp_path) as operator:
        status, answer = await operator.call(name, topic="a")
    assert (status, answer["error"]["message"]) == (503, f"timed out; {advice}")


@pytest.mark.unix_socket
async def test_a_command_without_a_response_may_have_been_carried_out(tmp_path):
    async def hang_up(reader, writer):
        await reader.readuntil(b"}")
        writer.close()

    async with await asyncio.start_unix_server(hang_up, tmp_path / client.SOCKET_NAME):
        with pytest.raises(NoAnswer, match="it may have been carried out"):
            await asyncio.to_thread(client.call, tmp_path, "publish", topic="a")


@pytest.mark.thorough
async def test_a_change_whose_shard_does_not_answer_may_have_been_carried_out(
    tmp_path, monkeypatch
):
    exchange = SocketLink._exchange

    async def cut(self, request):
        status, content = await exchange(self, request)
        return status, content[:5] if b'"pump"' in request else content

    async with fleet_in(tmp_path) as fleet:
        monkeypatch.setattr(SocketLink, "_exchange", cut)
        for name, is_change in (("kick", True), ("session", False)):
            with pytest.raises(OperationRefused, match="cut off") as refused:
                await fleet.ask(name, client_id="pump")
            assert ("it may have been carried out" in str(refused.value)) == is_change


async def test_a_dead_node_is_a_warning_and_does_not_count_as_a_standby(broker, tmp_path):
    dead = STANDBY._replace(node="site-3", role="away", differences=("max_bytes",))
    broker.core.cluster = FakeCluster(OWNER, STANDBY, dead)
    _, report = await Health(broker.core, tmp_path, bool).ready()
    (check,) = (one for one in report["checks"] if one["name"] == "cluster")
    assert check["state"] == "warning"
    assert check["reason"] == "owner; site-2 could take over; offline: site-3"
    nodes = [key[1] for key in await samples(broker) if key[0] == "node_behind"]
    assert nodes == ["site-1", "site-2"]
