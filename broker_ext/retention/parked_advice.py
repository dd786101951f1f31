"""Describes a parked backlog, and tells an operator how to deliver or delete it."""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from broker_ext.history.parked import parked_name
from broker_ext.history.renames import is_spare
from broker_ext.system.command_lines import command
from storage.api import Snapshot


class ParkedBacklog(NamedTuple):
    """The backlog of a removed sink or bridge, or the messages that no pattern of a bridge matches.

    name: the name of the sink or bridge.
    messages: how many messages are queued, also in the outbox.
    patterns: the removed patterns of a bridge that match these messages.
    is_configured: whether the bridge is still configured.
    spare: the name to which a start would move the backlog, if another account got its name.
    """

    kind: Literal["sink", "bridge"]
    name: str
    messages: int
    snapshot: Snapshot
    patterns: Sequence[str] = ()
    is_configured: bool = False
    spare: str = ""

    @property
    def is_removed(self) -> bool:
        """Whether this is the own backlog of a sink or bridge that is no longer configured."""
        return parked_name(self.snapshot.consumer.client_id) is None

    @property
    def deadline_ms(self) -> int:
        return self.snapshot.consumer.deadline_ms or 0

    @property
    def filters(self) -> list[bytes]:
        """The filters for which the record stores messages."""
        return [one.filter for one in self.snapshot.subscriptions if one.qos]

    @property
    def advice(self) -> str:
        """Why the messages are parked, and the cure."""
        filters = ", ".join(map(repr, self.patterns))
        if (parked := parked_name(self.snapshot.consumer.client_id)) is None:
            cure = (
                f"The {self.kind} is no longer configured, but still queues new messages. To "
                f"deliver them, configure it under the name {self.name!r} again, and restart. "
                f"If a new {self.kind} with the same address and credentials has replaced it, "
                f"change only that {self.kind}'s name, which repeats what the new name has "
                "delivered meanwhile."
            )
            if not is_spare(self.name):
                cure += (
                    " If the address or a credential, such as a token, has changed, that restart "
                    f"may only move the messages to the name {self.spare!r}. Then configure "
                    "that name, under which any account gets them, and restart again."
                )
        elif not self.is_configured:
            cure = (
                "The bridge is no longer configured. To deliver them, configure it under the name "
                f"{self.name!r} again, with an {parked[1]} pattern for {filters}, and restart."
            )
        else:
            cure = (
                f"No {parked[1]} pattern of the bridge matches them. To deliver them, restore the "
                f"pattern for {filters}, and restart."
            )
        discard = command("outbox", "discard", f"--{self.kind}", self.name)
        return f"{cure} To delete them now, run {discard}."
