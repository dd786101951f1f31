"""Checked resume for programs that use paho-mqtt. The manual's page ``resume`` has examples.

A device passes its CONNACK to ``session_status``. A backend iterates a ``Follower`` or an
``AsyncFollower`` from a position that it stores itself. ``broker_ext.client.aiomqtt`` is for
devices that use aiomqtt. This package imports neither amqtt nor the store.
"""

from broker_ext.client.errors import GenerationChanged, HistoryUnavailable, Refused, ResumeError
from broker_ext.client.follower import AsyncFollower, Follower
from broker_ext.client.message import Message, Position
from broker_ext.client.status import Outcome, SessionStatus, session_status

__all__ = [
    "AsyncFollower",
    "Follower",
    "GenerationChanged",
    "HistoryUnavailable",
    "Message",
    "Outcome",
    "Position",
    "Refused",
    "ResumeError",
    "SessionStatus",
    "session_status",
]
