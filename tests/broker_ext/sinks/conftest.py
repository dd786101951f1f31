"""Fixtures of the sinks' tests."""

from collections.abc import Iterator

import pytest

from tests.storage.harness import BACKENDS, Backend, scratch


@pytest.fixture(params=sorted(BACKENDS))
def backend(request: pytest.FixtureRequest) -> Iterator[Backend]:
    """A database of each kind."""
    with scratch() as path:
        yield BACKENDS[request.param](path)
