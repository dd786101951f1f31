"""Fixtures that provide a scratch data directory for each kind of store."""

from collections.abc import Iterator

import pytest

from storage.maintenance.files import Kind
from tests.storage.harness import scratch
from tests.storage.maintenance.stores import Files


@pytest.fixture(params=["lmdb", "sqlite"])
def kind(request: pytest.FixtureRequest) -> Kind:
    found: Kind = request.param
    return found


@pytest.fixture
def files(kind: Kind) -> Iterator[Files]:
    """A scratch directory for one kind of store."""
    with scratch() as path:
        yield Files(path, kind)
