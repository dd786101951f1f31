import pytest

from tests.storage.harness import OnDisk, scratch


@pytest.fixture
def files():
    """An SQLite store, because the in-memory model does not report what it deletes."""
    with scratch() as path:
        yield OnDisk("sqlite", path)
