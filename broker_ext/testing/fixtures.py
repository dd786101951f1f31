"""The pytest plugin. It is loaded only by projects that list it in ``pytest_plugins``."""

from collections.abc import AsyncIterator, Iterator

import pytest

from broker_ext.hosting.broker import DurableBroker
from broker_ext.testing.broker import BackgroundBroker
from broker_ext.testing.isolation import isolated

try:  # in its strict mode, pytest-asyncio runs only the fixtures that are declared with it
    from pytest_asyncio import fixture as async_fixture
except ImportError:  # anyio's plugin runs ordinary fixtures
    from pytest import fixture as async_fixture  # type: ignore[no-redef] # noqa: PT013


@pytest.fixture
def mqtt_broker() -> Iterator[BackgroundBroker]:
    """Provide a running ``BackgroundBroker`` with an empty store and a free port."""
    with BackgroundBroker() as broker:
        yield broker


@async_fixture
async def durable_broker() -> AsyncIterator[DurableBroker]:
    """Provide a ``DurableBroker`` in an async test's loop, with an empty store and a free port."""
    with isolated(DurableBroker("replaced by a temporary directory")) as broker:
        async with broker:
            yield broker
