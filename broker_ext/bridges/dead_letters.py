"""The dead letters of a bridge, in both directions."""

import logging

from broker_ext.config.bridges import BRIDGE_PREFIX
from broker_ext.metrics.bridges import BridgeMetrics
from broker_ext.sessions.client import Client
from storage.api import Entry
from storage.api.outbox import DeadLetter, Failure

log = logging.getLogger("amqtt_durable.bridges")


def add_dead_letter(
    client: Client, metrics: BridgeMetrics, message: Entry, failure: Failure, why: str
) -> None:
    """Store a dead letter with the open batch, and count it.

    client: the bridge's session.
    why: for the log and the dead letter. It must not contain the payload.
    """
    assert client.record is not None
    metrics.dead += 1
    if metrics.dead.bit_count() == 1:  # the 1st, 2nd, 4th, ...
        name = client.id.removeprefix(BRIDGE_PREFIX).decode()
        log.warning("bridge %r: dead letter %d since the start: %s", name, metrics.dead, why)
    now_ms = client.committer.clock.now_ms()
    client.record.add_dead_letter(DeadLetter(message, failure, now_ms, said=why.encode()))
