"""Fixtures of the tests of listeners."""

import asyncio

import uvloop

from tests.broker_ext.access.conftest import _in_its_folder, ca
from tests.broker_ext.connections.conftest import no_listeners
from tests.broker_ext.listeners.transports import serving
from tests.broker_ext.plugin.conftest import certificate

__all__ = ["_in_its_folder", "ca", "certificate", "no_listeners", "serving"]


def pytest_asyncio_loop_factories(config, item):  # noqa: ARG001
    """`amqtt -c` runs on asyncio's loop and `serve` on uvloop, whose sockets differ."""
    return {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
