"""A broker with receipts, and common steps of the tests of ``Commander``."""

from contextlib import contextmanager
from pathlib import Path

import yaml

from broker_ext.client import Commander
from interop.support.fleet import FleetDevice, running
from tests.support.processes import serving
from tests.support.waiting import TIMEOUT_S, wait_until


@contextmanager
def broker(port, **options):
    """A broker in the current folder, which is killed at the end of the block."""
    ours = {"events": True, "receipts": ["cmd/#"], "access": {"allow_anonymous": True}, **options}
    plugins = {"broker_ext.DurableSessionPlugin": ours}
    Path("broker.yaml").write_text(yaml.safe_dump({"plugins": plugins}))
    with serving("--config", "broker.yaml", "--bind", f"127.0.0.1:{port}"):
        yield


@contextmanager
def closing_at_once(*arguments, **options):
    """A commander that does not wait for the broker when it closes."""
    with Commander(*arguments, **options) as commander:
        yield commander
        commander.close(timeout=0)


def subscribe_and_leave(port, number, expiry_s=3600):
    with running([device := FleetDevice(number, port, expiry_s, qos=2)]):
        wait_until(lambda: device.is_subscribed)
    return device


def outcome(commander, command_id):
    return str(commander.outcome(command_id, TIMEOUT_S))


def wait_until_accepted(commander):
    """Wait until the broker has all earlier commands, by awaiting the outcome of a later
    command.
    """
    assert outcome(commander, commander.send("nobody", "")) == "dropped (no_subscriber)"
