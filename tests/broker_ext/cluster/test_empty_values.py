"""A node with an emptied protecting option is refused at its start, and not at a failover."""

import pytest

from tests.broker_ext.cluster.hosts import start

pytestmark = pytest.mark.campaign


async def test_a_standby_that_never_was_the_owner_refuses_an_emptied_option(trio):
    owner, standby, _ = trio
    await start(owner, standby)
    await standby.stop()
    with standby.config() as (_, options):
        options["cluster"]["ca_file"] = ""
    standby.start()
    assert await standby.exit_code() == 1
    assert "cluster.ca_file is empty, perhaps from an unset variable" in standby.log()
