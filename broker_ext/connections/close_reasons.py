"""The close reasons that the connection layer uses. Sessions and the admin API define others."""

from typing import Final

from broker_ext.sessions.peer import DISCONNECTED, CloseKind, CloseReason
from broker_ext.wire import Reason

LOST: Final = CloseReason(CloseKind.CONNECTION_LOST)
SHUTDOWN: Final = CloseReason(
    CloseKind.SHUTDOWN, publish_will=False, reason=Reason.SERVER_SHUTTING_DOWN
)
WITH_WILL: Final = CloseReason(CloseKind.DISCONNECT_WITH_WILL)
WITH_ERROR: Final = CloseReason(CloseKind.DISCONNECT_WITH_AN_ERROR)
BY_CLIENT: Final = frozenset({LOST, DISCONNECTED, WITH_WILL, WITH_ERROR})
"""The close reasons after which the client sends nothing more."""

KEEP_ALIVE: Final = CloseReason(CloseKind.KEEP_ALIVE, reason=Reason.KEEP_ALIVE_TIMEOUT)
UNREAD: Final = CloseReason(CloseKind.ANSWERS_NOT_READ)
ANSWER_TOO_LARGE: Final = CloseReason(CloseKind.MAXIMUM_PACKET_SIZE, reason=Reason.PACKET_TOO_LARGE)
NOT_REAUTHENTICATED: Final = CloseReason(
    CloseKind.AUTHENTICATION_REFUSED, reason=Reason.NOT_AUTHORIZED
)
TOKEN_EXPIRED: Final = CloseReason(CloseKind.TOKEN_EXPIRED, reason=Reason.MAXIMUM_CONNECT_TIME)
FAILED: Final = CloseReason(CloseKind.CONNECTION_LOST, reason=Reason.UNSPECIFIED_ERROR)
"""A plugin, or the broker itself, raised an exception."""
