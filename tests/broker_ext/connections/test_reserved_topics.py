"""Only the broker's own $ topics are reserved. ``problems`` names a client that loses messages."""

import logging
from pathlib import Path

import pytest

from broker_ext.admin.health import Health
from broker_ext.admin.problems import problems
from broker_ext.admin.session_changes import forget
from broker_ext.metrics import problem_tables as tables
from broker_ext.metrics.problem_tables import RECENT_MS
from tests.support import amqtt_broker
from tests.support.mqtt import running, will
from tests.support.ports import free_port
from tests.support.waiting import until

RESERVED = b"$shadow/pump/update"
AWS = b"$aws/things/pump/shadow/update"
BRIDGE_STATE = b"$SYS/broker/connection/edge/state"


@pytest.fixture
def warnings(caplog):
    """Return the warnings that have been logged so far."""
    return lambda: [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


async def drops(broker):
    """The text of each client's problem."""
    rows = (await problems(broker.core))["problems"]
    assert all(row["kind"] == "acl_drops" for row in rows)
    return {row["client_id"]: row["text"] for row in rows}


@pytest.mark.parametrize("has_plugin", [False, True])
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("version", [4, 5])
async def test_a_dropped_message_is_listed_and_logged(warnings, version, qos, has_plugin):
    async with running() as broker:
        broker.slow = has_plugin
        pump = await broker.connect(b"pump", version=version, clean=True)
        pump.publish(RESERVED, b"secret", qos)
        await pump.disconnect()
        await until(warnings)
        text = (await drops(broker))["pump"]
    assert text.startswith(
        f"1 message dropped. The client may not publish to '{RESERVED.decode()}'"
    )
    assert "reserved" in text
    (warning,) = warnings()
    assert f"'pump' may not publish to '{RESERVED.decode()}'" in warning
    assert "secret" not in warning


async def test_a_dropped_will_is_not_blamed_on_an_acl(warnings):
    async with running() as broker:
        (await broker.connect(b"pump", will=will(RESERVED))).abort()
        await until(warnings)
        text = (await drops(broker))["pump"]
    assert f"may not publish its will to '{RESERVED.decode()}', because the topic is" in text
    assert "denied by the ACL" not in text
    assert "A rule for #" not in text


async def test_a_client_that_the_acl_also_denies_has_one_row_with_both_causes():
    async with running() as broker:
        broker.slow = True
        pump = await broker.connect(b"pump")
        for topic in (RESERVED, RESERVED, b"forbidden", RESERVED):
            await pump.deliver(topic, b"1")
        report = await problems(broker.core)
        (row,) = report["problems"]
        assert report["counts"]["acl_drops"] == 1
        assert row["text"].startswith(
            "1 message denied by the ACL. The client may not publish to 'forbidden'. "
            f"3 messages dropped. The client may not publish to '{RESERVED.decode()}'"
        )
        broker.core.events.problems.clear_denied_publishers()  # a new ACL mends only one cause
        assert (await drops(broker))["pump"].startswith("3 messages dropped.")
        broker.clock.advance(ms=RECENT_MS)
        assert await drops(broker) == {}


async def test_a_fleet_on_reserved_topics_displaces_no_denial_by_the_acl(monkeypatch):
    monkeypatch.setattr(tables, "CLIENTS_MAX", 5)
    async with running() as broker:
        broker.slow = True
        await (await broker.connect(b"valve")).deliver(b"forbidden", b"1")
        for number in range(10):
            await (await broker.connect(b"pump-%d" % number)).deliver(RESERVED, b"1", b"2")
        report = await problems(broker.core, limit=2)
    assert [row["client_id"] for row in report["problems"]] == ["valve", "pump-5"]


@pytest.mark.parametrize("version", [4, 5])
async def test_the_state_and_will_of_a_bridge_under_another_id_are_no_problem(warnings, version):
    async with running() as broker:
        edge = await broker.connect(b"shed", version=version, clean=True, will=will(BRIDGE_STATE))
        await edge.deliver(BRIDGE_STATE, b"1")
        before = broker.core.metrics.dropped_publish_denied
        edge.abort()
        await until(lambda: broker.core.metrics.dropped_publish_denied > before)
        assert (await drops(broker), warnings()) == ({}, [])


@pytest.mark.parametrize("topic", [b"$SYS/pump/state", b"$SYS/broker/connections"])
async def test_other_sys_topics_are_reported(topic):
    async with running() as broker:
        await (await broker.connect(b"pump")).deliver(topic, b"1")
        assert f"may not publish to '{topic.decode()}'" in (await drops(broker))["pump"]


async def test_forget_ends_the_report_of_that_client():
    async with running() as broker:
        for name in (b"pump", b"valve"):
            await (await broker.connect(name)).deliver(RESERVED, b"1")
        assert (await drops(broker)).keys() == {"pump", "valve"}
        await forget(broker.core, client_id="pump")
        assert (await drops(broker)).keys() == {"valve"}


async def test_a_topic_that_a_bridge_sends_out_is_no_problem_except_for_a_will(tmp_path, caplog):
    topics = [{"pattern": "$shadow/#", "direction": "out", "qos": 1}]
    bridges = {"hub": {"addresses": [f"mqtt://127.0.0.1:{free_port()}"], "topics": topics}}
    async with amqtt_broker.running(tmp_path, options={"bridges": bridges}) as broker:
        pump = await broker.connect(b"pump", will=will(RESERVED))
        await pump.deliver(RESERVED, b"{}")
        assert await drops(broker) == {}
        assert RESERVED.decode() not in caplog.text
        pump.abort()
        await until(lambda: broker.core.metrics.dropped_publish_denied)
        assert "its will" in (await drops(broker))["pump"]


async def test_a_flood_adds_one_warning_and_stays_within_the_table(warnings, monkeypatch):
    monkeypatch.setattr(tables, "CLIENTS_MAX", 5)
    async with running() as broker:
        health = Health(broker.core, Path(), lambda: True)
        _, before = await health.ready()
        for number in range(10):
            pump = await broker.connect(b"pump\n%d" % number)
            for request in range(20):
                await pump.deliver(b"$CONTROL/\n%s/%d" % (b"x" * 1000, request), b"{}")
        texts = await drops(broker)
        assert texts.keys() == {f"pump\n{number}" for number in range(5, 10)}
        (warning,) = warnings()
        assert all(len(text) < 500 and "\n" not in text for text in (warning, *texts.values()))
        _, after = await health.ready()
        assert [one["state"] for one in after["checks"]] == [
            one["state"] for one in before["checks"]
        ]


@pytest.mark.parametrize("has_plugin", [False, True])
@pytest.mark.parametrize("topic", [AWS, b"$SYSTEM/x", b"$shared/x"])
async def test_other_dollar_topics_are_delivered_but_not_to_a_leading_wildcard(topic, has_plugin):
    async with running() as broker:
        broker.slow = has_plugin
        await broker.offline_session(b"offline", topic)
        online = await broker.subscriber(b"online", topic, clean=True)
        everything = await broker.subscriber(b"everything", b"#", clean=True)
        pump = await broker.connect(b"pump", version=5, will=will(topic))
        await pump.deliver(topic, b"0", qos=0)
        await pump.deliver(topic, b"1")
        pump.abort()
        assert await online.payloads(3) == [b"0", b"1", b"gone"]
        assert await (await broker.connect(b"offline")).payloads(3) == [b"0", b"1", b"gone"]
        await everything.quiet()
        assert await drops(broker) == {}


async def test_a_dollar_topic_without_a_subscriber_is_listed():
    async with running() as broker:
        await broker.subscriber(b"everything", b"#")
        await (await broker.connect(b"plain")).deliver(b"lamp", b"on")
        await (await broker.connect(b"timer")).deliver(b"$delayed/5/lamp", b"on")
        (await broker.connect(b"pump", will=will(AWS))).abort()
        await until(lambda: broker.core.metrics.wills)
        texts = await drops(broker)
    assert texts.keys() == {"timer", "pump"}
    assert texts["timer"].startswith("1 message reached nobody, because '$delayed/5/lamp' has no")
