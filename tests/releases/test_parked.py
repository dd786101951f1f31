"""The messages that a gateway of 2.1.0 has parked return after an upgrade. See ``parked.py``.

``RecordedDeployment`` unpacks a store that an earlier release wrote.
"""

import pytest

from tests.releases.deployment import Deployment
from tests.releases.parked import CORRECT, MISTYPED, PAYLOADS, bridges_to, parked_messages
from tests.releases.recorded import RecordedDeployment


@pytest.fixture
def gateway(tmp_path):
    return RecordedDeployment(tmp_path / "gateway", "parked/17-sqlite-plain")


@pytest.fixture
def hub(tmp_path):
    return Deployment(tmp_path, "sqlite")


async def test_the_store_opens_whole(gateway):
    await gateway.must_be_whole()


@pytest.mark.campaign
async def test_parked_messages_and_the_open_edit_are_still_listed(gateway, hub):
    async with gateway.serving(bridges=bridges_to(hub, *MISTYPED)):
        assert await parked_messages(gateway) == [len(PAYLOADS)] * 2
        assert "['cmd/#'] were replaced" in str(await gateway.ask("problems"))


@pytest.mark.campaign
async def test_parked_messages_return_in_both_directions_with_the_corrected_patterns(gateway, hub):
    async with hub.serving():
        backend = await hub.connect(b"backend")
        await backend.subscribe(b"meter/#")
        async with gateway.serving(bridges=bridges_to(hub, *CORRECT)):
            device = await gateway.resume(b"device")
            assert await backend.payloads(len(PAYLOADS)) == PAYLOADS
            assert await device.payloads(len(PAYLOADS)) == PAYLOADS
