import pytest

from tests.broker_ext.bridges.steps import Scripted


@pytest.fixture
async def remote():
    """A remote broker that does what the test says."""
    scripted = Scripted()
    await scripted.listen()
    yield scripted
    scripted.close()
