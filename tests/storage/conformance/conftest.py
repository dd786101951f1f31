"""Every test of the suite runs on every backend, and every store is checked when it ends."""

from collections.abc import AsyncIterator

import pytest

from tests.storage.harness import BACKENDS, ENCRYPTED, Database, scratch

EVERY_BACKEND = BACKENDS | ENCRYPTED
IN_CAMPAIGN = [pytest.param(name, marks=pytest.mark.campaign) for name in ENCRYPTED]
"""Encrypted stores run only in the campaign: encryption is below the engine, and has own tests."""


@pytest.fixture(params=[*BACKENDS, *IN_CAMPAIGN])
async def db(request: pytest.FixtureRequest) -> AsyncIterator[Database]:
    """A new, open database of each backend."""
    with scratch() as path:
        database = Database(EVERY_BACKEND[request.param](path))
        await database.open()
        yield database
        await database.stop()
