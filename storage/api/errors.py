"""Errors of the store.

StoreError
+-- StoreRefusal            an operation changed nothing; the rest of its batch was applied
|   +-- Fenced              409 the incarnation is no longer on the record
|   +-- ClaimNotHeld        409 the claim was settled, reaped or never made
|   +-- NotOwner            403 the record belongs to another user
|   +-- RecordDamaged       410 a row of a consumer fails its checksum
|   +-- MessageDamaged      410 a row of a message of the outbox fails its checksum
|   +-- ReissueRefused      409 no dead letter, or a newer message is in its place
+-- ResumeRefused           a position that cannot be resumed
|   +-- DatabaseGenerationChanged   409
|   +-- ResumeHistoryUnavailable    410
+-- EntryDamaged            410 an entry fails its checksum
+-- EntryGone               410 an entry was deleted
+-- StoreUnavailable        503 the disk or the database does not work; try again
|   +-- StoreFull           507 no space (disk, LMDB map)
|   +-- PageDamaged         503 a page of the database file cannot be read
|   +-- LeadershipLost      503 another node writes to the log now
+-- KeysUnusable            the keys in a file or a variable cannot be read
+-- StoreUnusable           the store cannot be opened, and trying again does not help
    +-- StoreLocked         another process uses it
    +-- StoreOfOtherVersion written by another version of this program
    +-- StoreCorrupt        the database is damaged
    +-- ReplicaMismatch     the store does not fit the log that it is to be a replica of
    +-- SealKeyMissing      403 it is encrypted with a key that was not given
    +-- SealKeyWrong        403 the key of this id is another one

Callers match the class or ``code``, never the text. No field has a payload, password or key.
"""

import errno
from dataclasses import dataclass
from typing import ClassVar, Final

NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
"""Errors of the system when a file cannot grow."""
REPAIR_ADVICE: Final = "to repair the store, stop the broker and run `amqtt-durable check --repair`"
DAMAGE_FOUND: Final = f"a read has found damaged data; {REPAIR_ADVICE}"
FOREIGN_ADDITION: Final = "another program has added"
"""Begins the reason why an intact database is refused. That reason includes its own advice."""


class StoreError(Exception):
    """Base class of all errors of the store.

    code: a stable number in the style of an HTTP status code.
    text: the template of the error message, with field names in braces.
    """

    code: ClassVar[int] = 500
    text: ClassVar[str] = ""

    def __str__(self) -> str:
        return self.text.format_map(vars(self)) if self.text else super().__str__()


class StoreRefusal(StoreError):
    """An operation was refused and changed nothing."""

    code = 409


@dataclass
class Fenced(StoreRefusal):
    """The write has an outdated incarnation: the consumer was taken over or deleted."""

    consumer_id: int
    text = "consumer {consumer_id}: the session was taken over or deleted"


@dataclass
class ClaimNotHeld(StoreRefusal):
    """The claim that a write names was settled, reaped or never made.

    consumer_id: the consumer, for a claim of deliveries. Otherwise 0.
    message_id: the message, for a claim in the outbox. Otherwise 0.
    found: the message's actual state, such as "waiting" or "done". "claimed" means another claim,
        "lapsed" an expired lease, "gone" a deleted message, and "incomplete" that a part of the
        credential is missing.
    """

    consumer_id: int
    claim: int
    message_id: int = 0
    found: str = ""

    def __str__(self) -> str:
        if self.message_id:
            return f"message {self.message_id}: claim {self.claim} is no longer held ({self.found})"
        return f"consumer {self.consumer_id}: claim {self.claim} is no longer held"


@dataclass
class ReissueRefused(StoreRefusal):
    """A message cannot be reissued.

    found: the reason. "live" means that a newer message has the same supersede key, "erased" that
        the body was not kept, and "gone" that the message does not exist. Any other value is the
        state of a message that is not a dead letter.
    live: the id of that newer message, or 0.
    """

    message_id: int
    found: str
    live: int = 0

    def __str__(self) -> str:
        if self.live:
            return f"message {self.message_id} is superseded by a newer message: {self.live}"
        if self.found == "gone":
            return f"there is no message {self.message_id}"
        return f"message {self.message_id} cannot be reissued: it is {self.found}"


@dataclass
class MessageDamaged(StoreRefusal):
    """A row of a message of the outbox fails its checksum."""

    message_id: int
    code = 410
    text = "message {message_id} of the outbox is damaged"


@dataclass
class NotOwner(StoreRefusal):
    """The record belongs to another user (P14)."""

    consumer_id: int
    code = 403
    text = "the session (consumer {consumer_id}) belongs to another user"


@dataclass
class RecordDamaged(StoreRefusal):
    """A row of a consumer fails its checksum.

    Nobody knows the consumer's user (P14), so the session is neither resumed nor replaced.

    consumer_id: the consumer; 0 means that it is not known.
    """

    consumer_id: int
    code = 410
    text = "the record of the session (consumer {consumer_id}) is damaged"


@dataclass
class ResumeRefused(StoreError):
    """Base class of the errors that say why reading cannot resume from a position."""

    code = 410


@dataclass
class DatabaseGenerationChanged(ResumeRefused):
    """Code 409: the store was restored or replaced, or lost its newest messages.

    The position has another generation than the store, or lies beyond the end of the history.

    held: the generation of the position.
    current: the generation of the store.
    position: the offset of the position.
    head: the offset of the newest message in the history.
    """

    held: str
    current: str
    position: int
    head: int
    code = 409

    def __str__(self) -> str:
        if self.held == self.current:
            return f"position {self.position} is ahead of the head {self.head}"
        return f"position {self.position} is of generation {self.held}, now {self.current}"


@dataclass
class ResumeHistoryUnavailable(ResumeRefused):
    """Code 410: a matching message after the position was deleted, or is damaged.

    position: the offset from which the reader tried to resume.
    floor: the offset up to which messages are lost.
    topic: the topic of a lost message, if known.
    """

    position: int
    floor: int
    topic: bytes = b""
    code = 410
    text = "history after {position} is no longer complete (lost through {floor})"


@dataclass
class EntryDamaged(StoreError):
    """An entry fails its checksum.

    topic: the topic of the entry; b"" means that it is damaged, too.
    """

    offset: int
    topic: bytes = b""
    code = 410
    text = "entry {offset} is damaged"


@dataclass
class EntryGone(StoreError):
    """An entry was deleted.

    is_loss: False means that the entry had expired, or was superseded.
    """

    offset: int
    is_loss: bool = True
    code = 410
    text = "entry {offset} was pruned"


@dataclass
class StoreUnavailable(StoreError):
    """The disk or the database has failed, and nothing was written. A retry may succeed."""

    reason: str
    code = 503
    text = "{reason}"

    @staticmethod
    def of(error: OSError) -> StoreUnavailable:
        """Convert an error of the operating system into the matching store error."""
        kind = StoreFull if error.errno in NO_SPACE else StoreUnavailable
        return kind(f"{error.filename or 'the disk'}: {error.strerror or error}")


@dataclass
class StoreFull(StoreUnavailable):
    """The disk or the LMDB database is full, or the broker has reached a limit of its own."""

    code = 507


class PageDamaged(StoreUnavailable):
    """A page of the database file is damaged. Transactions that do not need the page still work."""

    text = "{reason}; " + REPAIR_ADVICE


class LeadershipLost(StoreUnavailable):
    """Another cluster node has taken over the log, so this node must close its connections."""


@dataclass
class StoreUnusable(StoreError):
    """The store cannot be opened.

    path: the data directory.
    reason: what is wrong with the directory or the database.
    """

    path: str
    reason: str
    text = "{path}: {reason}"


@dataclass
class StoreLocked(StoreUnusable):
    """Another process uses the data directory.

    pid: that process; 0 means that it is not known.
    """

    pid: int

    @property
    def holder(self) -> str:
        """The process that has the lock, as text."""
        if self.pid:
            return f"process {self.pid}"
        return f"a process that did not leave its pid (`fuser {self.path}/lock` finds it)"

    def __str__(self) -> str:
        return f"{self.path} is in use by {self.holder}: {self.reason}"


@dataclass
class SealKeyMissing(StoreUnusable):
    """Something in the database is encrypted with a key that was not given."""

    key_id: str
    code = 403
    text = "{path}: key {key_id!r} is missing: {reason}"


@dataclass
class SealKeyWrong(StoreUnusable):
    """The key that was given under this id is not the one that the database was encrypted with."""

    key_id: str
    code = 403
    text = "{path}: key {key_id!r} is wrong: {reason}"


@dataclass
class KeysUnusable(StoreError):
    """Keys cannot be read.

    source: the file, or $VARIABLE.
    """

    source: str
    reason: str
    text = "the keys in {source} cannot be used: {reason}"


class StoreOfOtherVersion(StoreUnusable):
    """Another version of amqtt-durable has written the store.

    found: the format of the store.
    known: the format of this version.
    """

    def __init__(self, path: str, found: int, known: int) -> None:
        advice = (
            "a newer amqtt-durable wrote the store, so install that version"
            if found > known
            else "the broker upgrades the format of any earlier release when it starts"
        )
        super().__init__(
            path,
            f"it has format {found}, and this version of amqtt-durable reads format {known} only:"
            f" {advice}; nothing was changed",
        )
        self.found = found
        self.known = known

    def __reduce__(self) -> tuple[type[StoreOfOtherVersion], tuple[str, int, int]]:
        return type(self), (self.path, self.found, self.known)


class StoreCorrupt(StoreUnusable):
    """The database is damaged, or was not created by amqtt-durable."""


class ReplicaMismatch(StoreUnusable):
    """The store does not match the cluster log that it should replicate."""
