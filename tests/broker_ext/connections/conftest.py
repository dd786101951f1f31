"""Fixtures of the tests of connections."""

import asyncio

import pytest
import uvloop

from tests.broker_ext.plugin.amqtt_broker import Recorder
from tests.broker_ext.plugin.conftest import certificate

__all__ = ["certificate"]


def pytest_asyncio_loop_factories(config, item):  # noqa: ARG001
    """`amqtt -c` runs on asyncio's loop and `serve` on uvloop, whose sockets differ."""
    loops = {"asyncio": asyncio.new_event_loop}
    if item.path.stem == "test_transports":
        loops["uvloop"] = uvloop.new_event_loop
    return loops


@pytest.fixture
def no_listeners(monkeypatch):
    """The tests' own plugin gets no events, which would send every packet through the inbox."""
    for name in [name for name in vars(Recorder) if name.startswith("on_")]:
        monkeypatch.delattr(Recorder, name)
