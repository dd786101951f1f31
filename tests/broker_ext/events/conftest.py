import pytest

from tests.storage.harness import OnDisk, scratch


@pytest.fixture
def files():
    """A database of the engine: the model in memory makes no reports."""
    with scratch() as path:
        yield OnDisk("sqlite", path)
