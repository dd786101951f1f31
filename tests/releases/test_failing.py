"""A store of 3.3.0 with waiting commands and stored reports. ``failing.py`` has filled it."""

import json

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.testing import BackgroundBroker
from tests.releases.failing import durations
from tests.releases.recorded import RecordedDeployment
from tests.support.device import Device
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.fixture(params=["17-sqlite-sealed", "17-lmdb-plain"])
def deployment(request, tmp_path):
    return RecordedDeployment(tmp_path, f"failing/{request.param}")


@pytest.fixture
def running(deployment):
    keys = {"seal_key_file": str(deployment.keys)} if deployment.keys else {}
    options = {"data": deployment.data, "store": deployment.kind, "max_downtime": 0}
    with BackgroundBroker(**options, **keys) as running:
        yield running


async def test_the_store_opens_whole(deployment):
    await deployment.must_be_whole()


def test_each_command_keeps_its_times_and_goes_on(deployment, running):
    said = json.loads((deployment.folder / "commands.json").read_text())
    assert {name: durations(running.status(name)) for name in said} == said
    assert str(running.status("mistyped")) == "pending (no_subscriber)"
    assert running.cancel(id="mistyped") is True
    with Device(running.port, "stalled") as stalled, Device(running.port, "new") as new:
        new.subscribe("cmd/new")
        assert (stalled.take(1), new.take(1)) == ([b"in flight"], [b"offline"])


@pytest.mark.usefixtures("running")
def test_an_expired_timer_is_still_reported(deployment):
    assert "'cmd/lamp'" in str(call(deployment.data, "problems"))


@pytest.mark.usefixtures("running")
def test_the_attached_handler_is_expected_and_still_failing(deployment):
    def states():
        rows = [queue.get("handler") for queue in call(deployment.data, "outbox_backlog")]
        return [(row["name"], row["state"]) for row in rows if row]

    wait_until(lambda: states() == [("orders", "absent")])
    program = DurableBroker(deployment.data, attach=True)
    program.handler("orders", "orders/#")(lambda _: None)
    program.start_thread()
    try:
        wait_until(lambda: states() == [("orders", "failing")])
    finally:
        program.stop_thread()
