import pytest

from tests.broker_ext.bridges.steps import Scripted


@pytest.fixture
async def remote(monkeypatch):
    """A fake remote broker, whose packets the test sends and reads itself."""
    # The fake never closes its side, so shorten the bridge's wait for that.
    monkeypatch.setattr("broker_ext.bridges.connection.PART_S", 0.05)
    scripted = Scripted()
    await scripted.listen()
    yield scripted
    scripted.close()
