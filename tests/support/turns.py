"""Controls turns, and measures the work in one iteration of the event loop by counting."""

import asyncio
from contextlib import contextmanager

import pytest


def end_turns_at_once(monkeypatch):
    """Make any work take longer than a turn."""
    monkeypatch.setattr("broker_ext.connections.turns.TURN_S", 0)


@contextmanager
def turns_withheld(broker):
    """During a block, a long read ends its turn, and no further turn begins."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        end_turns_at_once(monkeypatch)
        monkeypatch.setattr("broker_ext.connections.turns.STORE_WAIT_S", 3600)
        monkeypatch.setattr(
            broker.core.connection_set.sockets.turns, "_is_store_busy", lambda: True
        )
        yield


def per_iteration(monkeypatch, owner, method, weigh=len):
    """Return a growing list: the weight of a method's arguments, in each iteration with a call."""
    totals, original, is_counting = [], getattr(owner, method), asyncio.Event()

    def counted(self, argument):
        if not is_counting.is_set():
            is_counting.set()
            totals.append(0)
            asyncio.get_running_loop().call_soon(is_counting.clear)
        totals[-1] += weigh(argument)
        return original(self, argument)

    monkeypatch.setattr(owner, method, counted)
    return totals
