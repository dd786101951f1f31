"""Converts retired operations and fields, in the records that an older release left in the log.

Up to store format 15, a session had a second position for QoS 0 messages. In format 15, the owner
logged that position with ``Advance.qos0_through`` and ``PassQos0``. Earlier owners did not log the
position, so any message may have been sent.
"""

from typing import Any, Final

import msgspec

from storage.api import NO_NOTICE
from storage.rows.kv import MAX_OFFSET

LAST_WITH_QOS0_POSITION: Final = 15


def take_qos0_position(kind: str, fields: dict[str, Any], sent_qos0: dict[bytes, int]) -> bool:
    """Move the QoS 0 position from an operation's fields to ``sent_qos0``.

    Returns False if the operation has no other effect, and must be dropped.

    sent_qos0: for each incarnation, the offset up to which QoS 0 messages may have been sent.
    """
    through = fields.pop("qos0_through", None)
    if kind == "PassQos0" or (kind == "Acquire" and not fields.pop("announces_qos0", False)):
        through = MAX_OFFSET
    if through is not None:
        sent_qos0[fields["incarnation"]] = through
    return kind != "PassQos0"


def upgrade_notice(kind: str, fields: dict[str, Any]) -> None:
    """Convert a format 15 ``Notify`` to the current layout. Raises msgspec.DecodeError."""
    if kind == "Notify":
        from storage.upgrade.format15 import Notice15  # noqa: PLC0415 - only during an upgrade

        old = fields["notice"]
        fields["notice"] = NO_NOTICE if old is None else msgspec.convert(old, Notice15).upgraded()
