"""Decides which command a message on a Response Topic replies to."""

import logging
from collections import deque
from typing import Final

from broker_ext.commands.record import CommandRecord
from broker_ext.commands.table import CommandTable
from broker_ext.delivery.ledger import MessageSummary
from broker_ext.metrics.log_limits import LoggedSubjects
from broker_ext.routing.router import Router
from broker_ext.values.commands import replied_id
from storage.api import Entry

log = logging.getLogger("amqtt_durable")

REPLY_BYTES: Final = 64 << 10
"""A larger reply is kept only if it leaves a quarter of ``max_command_bytes`` free."""


def _has_own_topic(one: CommandRecord) -> bool:
    """Return whether the id is whole levels of the Response Topic, or a value as in ``?rid=17``."""
    name, topic = one.id.encode(), b"/%b/" % one.response_topic
    forms = b"/%b/", b"=%b/", b"=%b&"
    return name != one.device and any(form % name in topic for form in forms)


class CommandReplies:
    """Matches replies with the open commands of a table, and logs the other messages."""

    def __init__(self, router: Router, table: CommandTable) -> None:
        self._router = router
        self._table = table
        self._answered: deque[str] = deque(maxlen=256)
        """The ids of the last replies, which QoS 1 may repeat."""
        self._logged = LoggedSubjects(router.committer.clock.monotonic, period_s=3600)

    def command_of(self, message: Entry) -> CommandRecord | None:
        """Return the command that a message on one of ``Router.reply_topics`` replies to."""
        records, correlation = self._table.records, MessageSummary.of(message).correlation
        waiting = self._router.reply_topics[message.topic]
        name, first = replied_id(message.topic, correlation), records[next(iter(waiting))]
        if not correlation and len(waiting) == 1 and _has_own_topic(first):
            name = first.id
        one = records[name] if name in waiting else None
        if one is not None and one.device == message.origin:
            self._answered.append(name)
            return one
        if name not in self._answered:
            self._warn(message, one)
        return None

    def kept(self, reply: bytes, command_bytes_max: int) -> bytes | None:
        """Return a reply, unless it would take the room of other devices' commands."""
        if len(reply) <= max(command_bytes_max * 3 // 4 - self._table.all_bytes, REPLY_BYTES):
            return reply
        if self._logged.may_log("large reply"):
            log.warning("a reply is not kept, because of max_command_bytes (logged hourly)")
        return None

    def _warn(self, message: Entry, one: CommandRecord | None) -> None:
        if one is None:
            rule = "its Correlation Data, or else its topic, must name the id of an open command"
        else:
            rule = f"only the command's device can reply, which is {one.device.decode()!r}"
        if self._logged.may_log("reply", one is None):
            text = "a message of %r on the response_topic %r is no reply: %s (logged hourly)"
            log.warning(text, message.origin.decode(), message.topic.decode(), rule)
