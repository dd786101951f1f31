"""A deployment for each store."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import pytest

from tests.resume.deployment import Deployment
from tests.storage.engine.raw import KINDS, Kind
from tests.storage.harness import scratch


@pytest.fixture(params=KINDS)
def kind(request: pytest.FixtureRequest) -> Kind:
    chosen: Kind = request.param
    return chosen


@pytest.fixture
def deployment(kind: Kind) -> Callable[..., AbstractContextManager[Deployment]]:
    """Return a context manager that runs a broker process with the given plugin options."""

    @contextmanager
    def started(**options: Any) -> Iterator[Deployment]:
        options.setdefault("durability", "os")
        with scratch() as folder, Deployment(folder, kind, **options) as running:
            yield running

    return started
