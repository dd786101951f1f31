"""The Prometheus metrics."""

import re
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

import broker_ext
from broker_ext.admin.metrics import COUNTERS, LABELLED, SINKS, exposition
from broker_ext.metrics.counters import DropReason, Metrics, SinkFigures
from tests.broker_ext.admin.fake_cluster import FakeCluster
from tests.broker_ext.admin.http_api import admin_listener_of
from tests.broker_ext.admin.steps import samples
from tests.support.mqtt import Broker


def test_every_metrics_field_is_exported() -> None:
    labelled = {name for names in LABELLED.values() for name in names}
    assert {one.name for one in fields(Metrics)} == {*COUNTERS, *labelled, "resets", "sinks"}
    told_elsewhere = {"fed", "released", "lost", "bytes"}
    told_elsewhere |= {"last_done_ms", "last_dead_ms", "last_failure"}
    assert {one.name for one in fields(SinkFigures)} == {*SINKS, *told_elsewhere}


@pytest.mark.parametrize("kind", [Metrics, SinkFigures])
def test_every_metrics_field_is_used_in_the_source(kind: type[Metrics | SinkFigures]) -> None:
    package = Path(broker_ext.__file__).parent
    source = "".join(file.read_text("utf-8") for file in package.rglob("*.py"))
    found = {field.name for field in fields(kind)} - set(DropReason)
    assert {name for name in found if not re.search(rf"metrics\.{name}\b", source)} == set()


async def test_exported_values_match_the_brokers_counters(broker: Broker) -> None:
    await broker.subscriber(b"c", b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2")
    await broker.core.committer.drain()
    broker.core.metrics.resets["history-pruned"] = 3
    broker.core.metrics.dropped_queue = 4
    found = await samples(broker)
    assert found["published_total",] == 2
    assert found["sessions_connected",] == 2
    assert found["history_messages",] == 2
    assert found["resets_total", "history-pruned"] == 3
    assert found["dropped_total", "queue_full"] == 4
    assert found["store_writes",] == 1


async def test_reset_counters_start_at_zero(broker: Broker) -> None:
    """Prometheus sees no increase in a series whose first value is 1."""
    for reason in ("history-pruned", "max_bytes"):
        assert (await samples(broker))["resets_total", reason] == 0


async def test_cluster_nodes_have_metrics(broker: Broker) -> None:
    assert ("node_owns",) not in await samples(broker)
    broker.core.cluster = FakeCluster()
    found = await samples(broker)
    assert found["node_owns",] == 1
    assert found["node_behind", "site-2"] == 7
    assert found["log_server_current", "nats-2"] == 0


class Owners(dict[bytes, Any]):
    """A session table that claims to have 100,000 entries, and fails when it is iterated."""

    def __len__(self) -> int:
        return 100_000

    def __iter__(self) -> Any:
        raise AssertionError("it takes a step for each session")

    keys = values = items = __iter__  # type: ignore[assignment]


async def test_a_scrape_does_not_iterate_over_all_sessions(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patched:
        patched.setattr(broker.core.registry, "owners", Owners())
        patched.delattr(type(broker.store), "backlog_owners")
        assert (await samples(broker))["sessions_connected",] == 100_000


async def test_the_ten_largest_backlogs_have_their_own_series(broker: Broker) -> None:
    for number in range(12):
        await broker.offline_session(b"s%d" % number, b"#" if number == 7 else b"a")
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1" * 1000)
    await publisher.deliver(b"b", b"1" * 1000)
    await broker.core.committer.drain()
    told = await samples(broker)
    found = {name[1]: size for name, size in told.items() if name[0] == "session_held_bytes"}
    assert len(found) == 10
    assert max(found, key=lambda name: found[name]) == "s7"
    assert told["session_waiting_messages", "s7"] == 2


async def test_metrics_follow_the_prometheus_conventions(broker: Broker) -> None:
    text, kind = await exposition(broker.core, "application/openmetrics-text; version=1.0.0", {})
    assert kind.startswith("application/openmetrics-text")
    for family in text_string_to_metric_families(
        (await exposition(broker.core, "", {}))[0].decode()
    ):
        assert family.documentation.endswith(".")
        assert not family.name.endswith(("_ms", "_kb", "_percent"))
    assert text.endswith(b"# EOF\n")


async def test_metrics_need_no_token_on_loopback_but_refuse_a_foreign_host_header(
    broker: Broker, tmp_path: Path
) -> None:
    async with admin_listener_of(broker, tmp_path) as operator:
        async with operator.session.get(f"{operator.listener.url}/metrics") as answer:
            assert answer.status == 200
            assert "amqtt_durable_published_total 0.0" in await answer.text()
        headers = {"Host": "evil.example"}
        async with operator.session.get(
            f"{operator.listener.url}/metrics", headers=headers
        ) as answer:
            assert answer.status == 403


async def test_only_the_token_shows_the_series_that_name_a_client(broker, tmp_path):
    await broker.offline_session(b"pacemaker", b"ward/7")
    await (await broker.connect(clean=True)).deliver(b"ward/7", b"1")
    async with admin_listener_of(broker, tmp_path) as operator:
        for token in ("", operator.token):
            async with operator.request("GET", "/metrics", token=token) as answer:
                text = await answer.text()
            assert ("pacemaker" in text) == bool(token)
            assert "amqtt_durable_session_limit_ratio" in text
