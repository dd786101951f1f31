"""An upgraded gateway of 0.4.0 forwards its pending retained changes. See ``bridged.py``.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import pytest

from tests.releases.bridged import BEFORE, CROSSED, bridges_to, retain, until_retained
from tests.releases.deployment import Deployment
from tests.releases.recorded import RecordedDeployment


@pytest.mark.campaign
async def test_pending_retained_changes_are_forwarded_but_an_earlier_deletion_is_not_repeated(
    tmp_path,
):
    gateway = RecordedDeployment(tmp_path / "gateway", "bridged/15-sqlite-plain")
    hub = Deployment(tmp_path, "sqlite")
    async with hub.serving():
        await retain(hub, BEFORE | {CROSSED: b"set again"})
        async with gateway.serving(bridges=bridges_to(hub)):
            wanted = {b"0/set": b"new", b"1/set": b"new", CROSSED: b"set again"}
            await until_retained(hub, wanted)
            await until_retained(gateway, wanted)
