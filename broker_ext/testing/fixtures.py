"""The pytest plugin. It is loaded only by projects that list it in ``pytest_plugins``."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from broker_ext.testing.broker import BackgroundBroker


@pytest.fixture
def mqtt_broker() -> Iterator[BackgroundBroker]:
    """Provide a running ``BackgroundBroker`` with an empty store and a free port."""
    with BackgroundBroker() as broker:
        yield broker
