"""Operators are told of a dead node long after the other nodes have stopped waiting for it."""

from types import SimpleNamespace

from storage.log import heartbeats
from storage.log.heartbeats import GONE_HEARTBEATS, PeerNodes


def test_a_dead_node_is_missed_until_it_returns_and_a_stopped_node_is_not(monkeypatch):
    monkeypatch.setattr(heartbeats, "MISSED_HEARTBEATS", 2 * GONE_HEARTBEATS)
    others = PeerNodes("own")

    def hear(name, *, leaves=False):
        others.hear(SimpleNamespace(node=name, leaves=leaves, trouble=""))

    def missed_after(count):
        for _ in range(count):
            others.age()
        return [node.heartbeat.node for node in others.missed()]

    hear("dead")
    hear("returning")
    hear("stopped", leaves=True)
    assert missed_after(GONE_HEARTBEATS - 1) == []
    assert missed_after(1) == ["dead", "returning"]
    assert others.near() == []
    hear("returning")
    assert missed_after(GONE_HEARTBEATS - 1) == ["dead"]
    assert missed_after(1) == ["returning"]
