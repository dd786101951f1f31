"""Fixtures for the tests of `AllShards`, which merges the admin APIs of the shards."""

import pytest

from tests.broker_ext.admin.all_shards.fleet import fleet_in


@pytest.fixture
async def fleet(tmp_path):
    async with fleet_in(tmp_path) as started:
        yield started
