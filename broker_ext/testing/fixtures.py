"""The pytest plugin. It is loaded only by projects that list it in ``pytest_plugins``."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from importlib.util import find_spec
from typing import Literal

import pytest

from broker_ext.hosting.broker import DurableBroker
from broker_ext.testing.broker import BackgroundBroker
from broker_ext.testing.isolation import isolated

type _LoopScope = Literal["function", "class", "module", "package", "session"]


@pytest.fixture
def mqtt_broker() -> Iterator[BackgroundBroker]:
    """Provide a running ``BackgroundBroker`` with an empty store and a free port."""
    with BackgroundBroker() as broker:
        yield broker


async def _running_broker() -> AsyncIterator[DurableBroker]:
    """Provide a ``DurableBroker`` in an async test's loop, with an empty store and a free port."""
    with isolated(DurableBroker("replaced by a temporary directory")) as broker:
        async with broker:
            yield broker


def _broker_in_the_loop_of_the_test(request: pytest.FixtureRequest) -> DurableBroker:
    """Provide a ``DurableBroker`` in an async test's loop, with an empty store and a free port."""
    marker = request.node.get_closest_marker("asyncio")
    scope = marker and marker.kwargs.get("loop_scope")
    scope = scope or request.config.getini("asyncio_default_test_loop_scope")
    broker: DurableBroker = request.getfixturevalue(f"_durable_broker_in_{scope}_loop")
    return broker


def _broker_fixture(loop_scope: _LoopScope) -> object:
    import pytest_asyncio  # noqa: PLC0415 - it is optional

    # pytest-asyncio stores the loop's scope on the function, so each scope needs its own function.
    async def broker() -> AsyncIterator[DurableBroker]:
        async with asynccontextmanager(_running_broker)() as running:
            yield running

    return pytest_asyncio.fixture(broker, loop_scope=loop_scope)


if find_spec("pytest_asyncio") is None:  # anyio's plugin runs ordinary fixtures
    durable_broker: object = pytest.fixture(_running_broker)
else:
    durable_broker = pytest.fixture(_broker_in_the_loop_of_the_test)
    _durable_broker_in_function_loop = _broker_fixture("function")
    _durable_broker_in_class_loop = _broker_fixture("class")
    _durable_broker_in_module_loop = _broker_fixture("module")
    _durable_broker_in_package_loop = _broker_fixture("package")
    _durable_broker_in_session_loop = _broker_fixture("session")
