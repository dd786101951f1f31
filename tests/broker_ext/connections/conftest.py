"""Fixtures of the tests of connections."""

import pytest

from tests.broker_ext.plugin.conftest import certificate
from tests.support.amqtt_broker import Recorder

__all__ = ["certificate"]


@pytest.fixture
def no_listeners(monkeypatch):
    """The tests' own plugin gets no events, which would send every packet through the inbox."""
    for name in [name for name in vars(Recorder) if name.startswith("on_")]:
        monkeypatch.delattr(Recorder, name)
