"""Client ids and a certificate authority for the tests that route clients between shards."""

import pytest

from broker_ext.shards.clients import routing
from tests.broker_ext.access.deployment import Authority
from tests.broker_ext.shards.neighbours import at_home_on

DEVICE = at_home_on(1)
WATCHER = at_home_on(1, b"watcher")


@pytest.fixture(autouse=True)
def ca(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(routing, "STOP_S", 0)
    authority = Authority("ca")
    authority.issue("server")
    authority.revoke()
    return authority


def view_of(broker, client_id=DEVICE):
    return broker.core.registry.owners[client_id].peer.hooks.view
