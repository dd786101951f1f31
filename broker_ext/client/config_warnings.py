"""Warnings about a setup in which commands would wait in vain for receipts or replies."""

from typing import Final

from paho.mqtt.client import topic_matches_sub
from paho.mqtt.properties import Properties

from broker_ext.client.connection import log
from broker_ext.client.journal import OutgoingCommand

ASKS_FOR_RECEIPTS: Final = ("tell", "receipts")
"""The User Property of CONNECT that makes the broker describe its receipts in the CONNACK."""


class SetupCheck:
    """Logs each kind of mistake once for a connection.

    connack: the properties of the CONNACK.
    replies: the topic filter for replies that the connection subscribes to.
    """

    def __init__(self, connack: Properties | None, replies: str | None) -> None:
        pairs = getattr(connack, "UserProperty", ())
        self._receipt_filters = [value for name, value in pairs if name == "receipts-filter"]
        self._replies = replies
        self._checks_topics = ("receipts", "allowed") in pairs
        self._checks_replies = True
        if ("receipts", "denied") in pairs:
            log.warning(
                "the broker's ACL hides receipts from this backend, so commands stay pending: "
                "add `topic read $events/#` for the backend's user"
            )

    def check(self, command: OutgoingCommand) -> None:
        """Warn if a command that is being published can get no receipt, or no reply."""
        if self._checks_topics and not any(
            topic_matches_sub(name, command.topic) for name in self._receipt_filters
        ):
            self._checks_topics = False
            log.warning(
                "the broker publishes no receipts for %r, so commands on that topic stay pending: "
                "add the topic to the broker's option `receipts`, which is %r",
                command.topic,
                self._receipt_filters,
            )
        if self._checks_replies and not can_receive_reply(command, self._replies):
            self._checks_replies = False
            log.warning(
                "the connected commander does not subscribe to the response topic %r: "
                "pass the same `replies` to all commanders of a journal",
                command.response_topic,
            )


def can_receive_reply(command: OutgoingCommand, replies: str | None) -> bool:
    """Return whether the filter for replies matches the command's Response Topic, if it has one."""
    if command.response_topic is None:
        return True
    return replies is not None and topic_matches_sub(replies, command.response_topic)
