"""The manual's `keep_group.py` keeps a group's backlog for a worker that unsubscribes."""

import subprocess
import sys

import pytest

from broker_ext.testing import BackgroundBroker
from tests.support.device import Device
from tests.support.manual import blocks
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.thorough

GROUP = "$share/workers/sensors/#"
READINGS = [b"%d" % number for number in range(300)]


def keep_group(port):
    (program,) = blocks("libraries", "python")
    command = [sys.executable, "-c", program.replace("1883", str(port))]
    subprocess.run(command, check=True, timeout=TIMEOUT_S)


def test_the_offline_member_keeps_the_backlog_and_its_renewal_consumes_nothing():
    with BackgroundBroker() as broker:
        keep_group(broker.port)
        with Device(broker.port, "worker") as worker:
            worker.subscribe(GROUP).paho.unsubscribe(GROUP)
            worker.settle()
        with Device(broker.port, "sensor", clean=True) as sensor:
            sensor.publish_all("sensors/1", READINGS, lambda _: 1)
        keep_group(broker.port)
        with Device(broker.port, "worker") as worker:
            assert sorted(worker.subscribe(GROUP).take(len(READINGS)), key=int) == READINGS
