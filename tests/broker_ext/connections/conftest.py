"""Fixtures of the tests of connections."""

import pytest

from tests.broker_ext.plugin.conftest import certificate
from tests.support.amqtt_broker import Recorder

__all__ = ["certificate"]


@pytest.fixture
def no_listeners(monkeypatch):
    """Remove the test plugin's event handlers, which would force packets onto the slow path."""
    for name in [name for name in vars(Recorder) if name.startswith("on_")]:
        monkeypatch.delattr(Recorder, name)
