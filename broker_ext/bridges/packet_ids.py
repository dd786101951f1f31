"""QoS 2 packet ids that one broker has and the other has forgotten. They would hide new messages.

Rule 1. The remote session may be older than this store: after a new card, a renamed bridge, a
        restore, or a time at another broker. Before it gets a message, the bridge sends a PUBREL
        for every packet id. A Clean Start would free them, too [MQTT5-3.2.2-4], but delete what the
        remote broker has queued, and the messages that it passes on only at their PUBREL.
Rule 2. A message that is given up gets its PUBREL, if the remote broker may have it.
Rule 3. A new session has nothing to send before the first SUBACK. So if a CONNACK with Session
        Present 0 may have been missed, the stored inbound ids count until then. Those that were not
        repeated are *doubtful*: they count only in a PUBLISH with DUP [MQTT-3.3.1-1], and are
        deleted after DOUBT_S.
Rule 4. Session Present 0 makes them doubtful at once, and the first SUBACK deletes them. Not the
        CONNACK: a broker of this kind repeats Session Present 0 until it knows that one was read.
Rule 5. A remote broker that has crashed may give an id to a second message. So an id counts only
        for the topic and payload that it came with. The bridge's notes store their checksum.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from broker_ext.wire import PACKET_ID, PUBREL_HEAD

RELEASES_MAX: Final = 4096
"""PUBRELs in flight: 16 round trips for all packet ids."""
DOUBT_S: Final = 300.0
"""NATS does not repeat a message at once, but after its ack_wait of 30 s."""


@dataclass(slots=True)
class StaleIds:
    """The ids of one bridge, over all its connections.

    unreleased: outbound ids that need a PUBREL (rules 1 and 2).
    doubtful: inbound ids (rule 3).
    are_void: the doubtful ids are of a session that is gone (rule 4).
    failures: connections in a row that ended without an answer to these PUBRELs, and not in the
        middle of an inbound message.
    """

    unreleased: set[int] = field(default_factory=set)
    doubtful: set[int] = field(default_factory=set)
    are_void: bool = False
    failures: int = 0


class IdRelease:
    """Releases outbound ids on one connection.

    awaited: the ids whose PUBCOMP is missing. It is a new set for each round trip.
    """

    def __init__(self, ids: StaleIds, write: Callable[[bytes], None]) -> None:
        self.awaited: set[int] = set()
        self._ids = ids
        self._write = write

    def send(self) -> None:
        """Send the next PUBRELs, if any."""
        self.awaited = set(islice(self._ids.unreleased, RELEASES_MAX))
        if self.awaited:
            self._ids.failures += 1  # until there is an answer
            self._write(b"".join(PUBREL_HEAD + PACKET_ID[one] for one in sorted(self.awaited)))

    def completed(self, packet_id: int) -> None:
        """Take a PUBCOMP."""
        if packet_id in self.awaited:
            self.awaited.remove(packet_id)
            self._ids.unreleased.remove(packet_id)
            self._ids.failures = 0
            if not self.awaited:
                self.send()
