"""The counters of a bridge."""

from dataclasses import dataclass


@dataclass(slots=True)
class BridgeMetrics:
    """The work of one bridge since the start.

    sent: messages that the remote broker has acknowledged, and those with QoS 0 that were written.
    received: messages from the remote broker that were routed.
    dead: messages that became dead letters because the remote broker cannot accept them.
    unmatched: inbound messages that were parked or dropped because no pattern matches their topic.
    connects: connections that the remote broker has accepted.
    sessions_lost: resumes at which the remote broker had lost the session, or reported 409 or 410.
    ack_timeouts: connections that ended because a message was not acknowledged in time.
    """

    sent: int = 0
    received: int = 0
    dead: int = 0
    unmatched: int = 0
    connects: int = 0
    sessions_lost: int = 0
    ack_timeouts: int = 0
