"""The released source of 3.3.0 and this source attach to each other, as real processes."""

import os
import sys
from contextlib import ExitStack, suppress

import pytest
from paho.mqtt.publish import single

from broker_ext import DurableBroker
from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from tests.broker_ext.attach.network import TOKEN
from tests.broker_ext.cluster.releases import RELEASES
from tests.support.ports import free_port, is_listening
from tests.support.processes import COMMAND, background
from tests.support.releases import ROOT, source_of
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket]

PATIENCE_S = 150
PROGRAM = """
import os, sys
import broker_ext

assert broker_ext.__file__.startswith(os.environ["PYTHONPATH"])
name, attach, *filters = sys.argv[1:]
where = {"attach": attach} if attach else {"data": "data", "attach": True}
broker = broker_ext.DurableBroker(**where, login=lambda user, password, _: password == "right")

@broker.handler("app", *filters)
def store(message):
    message.publish(f"stored/{message.payload.decode()}", name, retain=True)

broker.run()
"""
CONFIG = """
listeners: {{default: {{type: tcp, bind: "127.0.0.1:{port}"}}}}
plugins:
  broker_ext.AttachedLogin: {{}}
  broker_ext.DurableSessionPlugin:
    data: data
    admin: {{bind: "127.0.0.1:{admin}", attach_token_file: attach.token}}
"""


class Site:
    def __init__(self, folder, stack):
        self.folder, self._stack, self.port, admin = folder, stack, free_port(), free_port()
        self.url = f"http://127.0.0.1:{admin}"
        (folder / "backend.py").write_text(PROGRAM)
        (folder / "attach.token").write_text(TOKEN)
        (folder / "broker.yaml").write_text(CONFIG.format(port=self.port, admin=admin))

    def _spawn(self, source, *command):
        variables = os.environ | {"PYTHONPATH": str(source), "AMQTT_DURABLE_TOKEN": TOKEN}
        return self._stack.enter_context(background(command, cwd=self.folder, env=variables))

    def serve(self, source):
        process = self._spawn(source, *COMMAND, "serve", "--config", "broker.yaml")
        wait_until(lambda: is_listening(self.port), timeout_s=PATIENCE_S)
        return process

    def start(self, source, name, url, *filters):
        process = self._spawn(source, sys.executable, "backend.py", name, url, *filters)
        wait_until(lambda: process.pid in self.pids(), timeout_s=PATIENCE_S)
        return process

    def pids(self):
        with suppress(CannotOperate, LookupError):
            row = call(self.folder / "data", "outbox_backlog")[0]["handler"]
            return [row["pid"], *row["standby_pids"]]
        return []

    def publish(self, topic, number):
        login = {"username": "sensor", "password": "right"}
        single(topic, number, 1, hostname="127.0.0.1", port=self.port, client_id="a", auth=login)

    def stored_by(self, number):
        program = DurableBroker(self.folder / "data", attach=True)
        found = wait_until(lambda: program.retained(f"stored/{number}"), timeout_s=PATIENCE_S)
        return found[f"stored/{number}"].decode()


def stop(process):
    process.terminate()
    assert process.wait(PATIENCE_S) == 0


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


@pytest.fixture
def released(tmp_path_factory):
    return source_of(RELEASES["3.3.0"].commit, tmp_path_factory)


def test_released_programs_pass_an_upgrade_and_a_downgrade_of_their_broker(site, released):
    broker = site.serve(released)
    first = site.start(released, "first", "", "s/#", "m/#")
    production = site.start(released, "production", site.url, "s/#", "m/#")
    canary = site.start(released, "canary", "", "s/#")
    stop(first)  # the released broker elects the canary, and bars the other process
    site.publish("s/1", 1)
    assert site.stored_by(1) == "canary"
    stop(broker)
    broker = site.serve(ROOT)
    wait_until(lambda: {canary.pid, production.pid} <= set(site.pids()), timeout_s=PATIENCE_S)
    stop(canary)
    wait_until(lambda: site.pids() == [production.pid], timeout_s=PATIENCE_S)
    site.publish("s/1", 0)
    assert site.stored_by(0) == "production"  # so its filters have begun
    site.publish("m/1", 2)
    assert site.stored_by(2) == "production"
    canary = site.start(released, "canary", "", "s/#")
    production.terminate()  # its filters stay only for a while, so do not wait for its exit
    wait_until(lambda: site.pids() == [canary.pid], timeout_s=PATIENCE_S)
    site.publish("m/1", 3)
    site.publish("s/1", 4)
    assert site.stored_by(4) == "canary"
    last = site.start(released, "last", site.url, "m/#")
    stop(canary)
    assert site.stored_by(3) == "last"
    stop(broker)
    site.serve(released)  # with a kept filter, and the election's state
    wait_until(lambda: site.pids() == [last.pid], timeout_s=PATIENCE_S)
    site.publish("m/1", 5)
    assert site.stored_by(5) == "last"


def test_programs_of_this_source_are_deployed_at_a_released_broker(site, released):
    site.serve(released)
    first = site.start(ROOT, "first", "", "s/#")
    second = site.start(ROOT, "second", "", "s/#")
    site.publish("s/1", 1)
    assert site.stored_by(1) == "first"
    new = site.start(ROOT, "new", site.url, "s/#", "m/#")
    stop(first)
    wait_until(lambda: site.pids() == [new.pid], timeout_s=PATIENCE_S)  # the broker bars `second`
    site.publish("s/1", 2)
    assert site.stored_by(2) == "new"
    stop(second)
