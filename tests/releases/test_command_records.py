"""A store of 3.2.0 with open and finished commands. ``commanded.py`` has filled it."""

import pytest

from broker_ext import CommandConflict
from broker_ext.testing import BackgroundBroker
from tests.releases.recorded import RecordedDeployment
from tests.support.device import Device

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

STATES = {
    "delivered": "delivered",
    "replied": "delivered",
    "unanswered": "delivered",
    "in flight": "pending (sent)",
    "in backlog": "pending (sent)",
    "cancelled": "dropped (cancelled)",
    "queued": "pending (queued)",
    "queued later": "pending (queued)",
    "scheduled": "pending (scheduled)",
    "mistyped": "dropped (no_subscriber)",
}


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"commanded/{request.param}")


async def test_the_store_opens_whole(deployment):
    await deployment.must_be_whole()


def test_each_command_keeps_its_state_and_goes_on(deployment):
    keys = {"seal_key_file": str(deployment.keys)} if deployment.keys else {}
    with BackgroundBroker(
        data=deployment.data, store=deployment.kind, max_downtime=0, **keys
    ) as running:
        assert {name: str(running.status(name)) for name in STATES} == STATES
        assert (running.reply("replied"), running.status("replied").accepted_at) == (
            b"opened",
            None,
        )
        with pytest.raises(CommandConflict):
            running.send("door", "another payload", id="delivered", expiry=60)
        running.send("away", "cancelled", id="cancelled", expiry=60)
        running.send("away", "new", expiry=60)
        with Device(running.port, "away") as away:
            assert away.take(5) == [b"in backlog", b"plain", b"queued", b"queued later", b"new"]
        with Device(running.port, "stalled") as stalled:
            assert stalled.take(1) == [b"in flight"]
        with Device(running.port, "door") as door:
            door.publish("replies/unanswered", b"late")
            assert running.reply("unanswered", 60) == b"late"
        for name in "in flight", "in backlog", "queued":
            assert str(running.outcome(name, 60)) == "delivered"
        assert (running.cancel(id="scheduled"), running.cancel("delayed")) == (True, True)
