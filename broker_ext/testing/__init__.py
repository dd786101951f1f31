"""A real broker for the tests of your devices, backends and handlers.

For the pytest fixtures ``mqtt_broker`` and ``durable_broker``, add
``pytest_plugins = ["broker_ext.testing.fixtures"]`` to your top-level ``conftest.py``.
"""

from broker_ext.testing.broker import BackgroundBroker
from broker_ext.testing.isolation import isolated
from broker_ext.testing.letters import HandlerDeadLetter, dead_letters
from broker_ext.testing.message import FakeCommand, FakeMessage
from broker_ext.testing.time_travel import advance

__all__ = [
    "BackgroundBroker",
    "FakeCommand",
    "FakeMessage",
    "HandlerDeadLetter",
    "advance",
    "dead_letters",
    "isolated",
]
