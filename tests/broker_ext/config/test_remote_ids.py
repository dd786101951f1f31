"""Two connections of one broker never share a session on a remote broker."""

import json

import pytest
from typer.testing import CliRunner

from broker_ext.cli import app
from broker_ext.hosting.configuration import PLUGIN


def bridge(*addresses, **options):
    addresses = list(addresses or ["mqtt://127.0.0.1"])
    return {"addresses": addresses, "topics": [{"pattern": "a/#", "direction": "out"}], **options}


def sink(**options):
    return {"type": "bridge", "host": "127.0.0.1", "filters": ["b/#"], **options}


def check(tmp_path, bridges, sinks):
    file = tmp_path / "broker.yaml"
    file.write_text(json.dumps({"plugins": {PLUGIN: {"bridges": bridges, "sinks": sinks}}}))
    return CliRunner().invoke(app, ["serve", "--config", str(file), "--check-config"])


@pytest.mark.parametrize(
    ("bridges", "sinks", "named"),
    [
        ({"a": bridge(client_id="gw"), "b": bridge(client_id="gw")}, {}, "bridges.b"),
        ({"a": bridge(client_id="gw")}, {"b": sink(client_id="gw", port=1883)}, "sinks.b"),
        ({}, {name: sink(client_id="gw", username="u") for name in "ab"}, "sinks.b"),
        ({"hub": bridge()}, {"hub": sink()}, "sinks.hub"),
    ],
    ids=["bridges", "bridge and sink", "sinks", "default ids of one name"],
)
def test_a_shared_session_is_refused(tmp_path, bridges, sinks, named):
    done = check(tmp_path, bridges, sinks)
    assert (done.exit_code, f"give {named} its own client_id" in done.output) == (1, True)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (bridge(), bridge()),
        (bridge(client_id="b"), bridge()),
        (bridge(client_id="gw"), bridge("mqtt://127.0.0.2", "mqtt://127.0.0.1", client_id="gw")),
        (bridge(client_id="gw", username="x"), bridge(client_id="gw", username="y")),
        tuple(bridge(f"ws://127.0.0.1/{tenant}", client_id="gw") for tenant in "xy"),
    ],
    ids=["default ids", "the other's name", "two hubs", "two accounts", "two paths"],
)
def test_separate_sessions_are_accepted(tmp_path, one, other):
    done = check(tmp_path, {"a": one, "b": other}, {})
    assert done.exit_code == 0, done.output
