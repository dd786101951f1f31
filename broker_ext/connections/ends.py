"""The reasons for which a connection ends by itself. Sessions and operators have more."""

from __future__ import annotations

from typing import Final

from broker_ext.sessions.peer import DISCONNECTED, End
from broker_ext.wire import Reason

LOST: Final = End("connection lost")
WITH_WILL: Final = End("disconnect with will")
WITH_ERROR: Final = End("disconnect with an error")
BY_CLIENT: Final = frozenset({LOST, DISCONNECTED, WITH_WILL, WITH_ERROR})
"""After these the client sends nothing more."""

KEEP_ALIVE: Final = End("keep alive", reason=Reason.KEEP_ALIVE_TIMEOUT)
UNREAD: Final = End("answers not read")
ANSWER_TOO_LARGE: Final = End("maximum packet size", reason=Reason.PACKET_TOO_LARGE)
NOT_REAUTHENTICATED: Final = End("authentication refused", reason=Reason.NOT_AUTHORIZED)
FAILED: Final = End("connection lost", reason=Reason.UNSPECIFIED_ERROR)
"""A plugin, or the broker itself, raised an exception."""
