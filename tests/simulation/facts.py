"""The *facts*: records of what clients and operators did and saw. The oracle uses nothing else.

Each fact has a unique time in seconds, ``at``. A packet is recorded just before it is sent, or just
after it is read. A *link* is one numbered connection of a client. The *key* that identifies a
message is the first word of its payload, and also its Correlation Data. A message without a payload
may have its key in the topic, after ``/empty/``.
"""

from typing import Any, NamedTuple


class Sent(NamedTuple):
    """A client sends a packet. The first of a link is its CONNECT."""

    at: float
    link: int
    packet: Any


class Got(NamedTuple):
    """A client has read a packet."""

    at: float
    link: int
    packet: Any


class Closed(NamedTuple):
    """A link has ended for its client.

    how: "closed" by the client behind all that it has sent, "reset" with some of that lost,
        "vanished" without the broker's notice, or "dropped" by the broker or its death.
    """

    at: float
    link: int
    how: str


class Pace(NamedTuple):
    """A client becomes "prompt", "withholding" (sends no acknowledgements) or "deaf" (no reads)."""

    at: float
    link: int
    pace: str


class Drained(NamedTuple):
    """The broker's socket of a link takes bytes again. Its send buffer has been full ``since``."""

    at: float
    link: int
    since: float


class Up(NamedTuple):
    """The broker serves, with these options as the YAML has them. Times are plain seconds."""

    at: float
    options: dict


class Down(NamedTuple):
    """The broker is "killed", or told to be "stopped". It is in trouble until the next ``Up``."""

    at: float
    how: str


class Stopping(NamedTuple):
    """The broker of these clients may begin to shut down, which will close their connections."""

    at: float
    clients: tuple


class Trouble(NamedTuple):
    """A fault that may delay anything, such as a full disk, begins or ends."""

    at: float
    what: str
    begins: bool


class LinkTrouble(NamedTuple):
    """Like ``Trouble``, but only for the calls of a program on another host."""

    at: float
    what: str
    begins: bool


class Asked(NamedTuple):
    """An admin request that began at ``since`` has ended. Status 0 means no response."""

    at: float
    since: float
    name: str
    arguments: dict
    status: int
    result: Any


class Denied(NamedTuple):
    """The ACL file is rewritten and reloaded. rules: (client, topic filter) that it denies."""

    at: float
    rules: tuple


class Restored(NamedTuple):
    """The store is put back to a backup that was made at ``made``."""

    at: float
    made: float


class Copied(NamedTuple):
    """The store is replaced by a backup that has everything. Sessions resume unchecked."""

    at: float


class Abandoned(NamedTuple):
    """The sessions of some clients may have been reset since a time, with the store that had them.

    reason: as CONNACK says it.
    """

    at: float
    since: float
    clients: tuple
    reason: str


class Stored(NamedTuple):
    """A client's record, read while no broker runs.

    subscriptions: filter -> QoS, None = there is no record.
    inbound: the packet ids of its QoS 2 messages that wait for their PUBREL.
    """

    at: float
    client: str
    subscriptions: dict | None
    inbound: frozenset


class Retained(NamedTuple):
    """All retained messages, while nobody publishes. keys: topic -> the key of its message."""

    at: float
    keys: dict


class Posted(NamedTuple):
    """A webhook's endpoint has answered a message: "accepted", "rejected" or "failed"."""

    at: float
    key: bytes
    outcome: str
    url: str = ""


class Answering(NamedTuple):
    """A webhook's endpoint answers like this from now on, or is "down"."""

    at: float
    outcome: str


class TokenExpired(NamedTuple):
    """The token that a link has logged in with has expired, by the clock of the broker."""

    at: float
    link: int


class ClockSet(NamedTuple):
    """The wall clock of the broker is set."""

    at: float
    by_s: float


class Admitted(NamedTuple):
    """The password file has all users again."""

    at: float


class Commanded(NamedTuple):
    """A commander has stored a command for a device."""

    at: float
    key: str
    device: str


class Outcome(NamedTuple):
    """A commander has stored what became of a command (``CommandStatus``)."""

    at: float
    key: str
    state: str
    reason: str
    in_flight: bool


class Started(NamedTuple):
    """A process of the program with the handlers begins. release: its flaw, or "" for none."""

    at: float
    release: str


class LossTold(NamedTuple):
    """A handler's `on_loss` returns or raises."""

    at: float
    handler: str
    reason: str
    has_returned: bool


class Called(NamedTuple):
    """A handler's function is called. The fields from ``topic`` to ``dup`` are the message's.

    Each message of a list has a fact and a number, ``call``. together: the numbers of the list.
    """

    at: float
    call: int
    handler: str
    key: str
    topic: str
    qos: int
    id: str
    publisher: str
    sequence: int
    dup: bool
    together: tuple


class CallEnded(NamedTuple):
    """A call has ended. A call that a kill interrupts has no such fact.

    result: "handled", "rejected" by ``reject()``, "wrongly rejected" by a bad release, "fatal" for
        the process, "cancelled" by a stop, "cut" or "long cut" off from the broker with a
        process that returns, or the name of an exception.
    """

    at: float
    call: int
    result: str


class Replayed(NamedTuple):
    """A handler's function is called with a replayed message. Such a call has no ``Called``."""

    at: float
    handler: str
    key: str
    id: str
    sequence: int


class Delay(NamedTuple):
    """A delayed message. Its payload has the number. An ``expiry_s`` of 0 means no expiry."""

    number: int
    topic: str
    delay_s: float
    qos: int = 1
    expiry_s: float = 0
    retain: bool = False


class Timed(NamedTuple):
    """The program's call that delays a message or cancels a key has ended. It began at ``since``.

    delay: None for a cancel.
    result: "stored", "accepted" without a wait for the commit, "cancelled", "not pending", refused
        as "full" or "unavailable", or "interrupted" by the end of a process.
    call: the call of a handler that has asked for the change, which then has no result.
    early_s: the broker may count the delay and the expiry from this long before ``since``.
    """

    at: float
    since: float
    key: str
    delay: Delay | None
    result: str
    call: int = 0
    early_s: float = 0


class Command(NamedTuple):
    """The arguments of ``send``. Another ``variant`` is another payload.

    deadline: unless 0, the expiry is passed as a ``datetime``, which is this time of the world.
    """

    device: str
    topic: str
    expiry_s: float = 0
    delay_s: float = 0
    response_topic: str = ""
    variant: int = 0
    deadline: float = 0


class Status(NamedTuple):
    """What the broker reports of a command."""

    state: str
    reason: str
    reply: bytes | None


class Requested(NamedTuple):
    """The program's call about the command ``id`` has ended. It began at ``since``.

    verb: "send", "cancel", "status", "outcome", "reply", "publish" for a plain message, or
        "delay" for a delayed message on a topic of commands.
    result: "stored", "cancelled", "too late" for a cancel, "reported" with a status, "interrupted"
        by the end of its process, or that of an exception (``commands.program.ERRORS``).
    call: the call of a handler that has made the request, which then has no result.
    early_s: as in ``Timed``.
    """

    at: float
    since: float
    verb: str
    id: str
    command: Command | None
    result: str
    status: Status | None = None
    call: int = 0
    early_s: float = 0


class Skipped(NamedTuple):
    """The broker logs that a consumer continues after deleted messages (``history-pruned``)."""

    at: float
    consumer: str


class Noted(NamedTuple):
    """A remark for the trace, which the oracle ignores."""

    at: float
    text: str


class Ended(NamedTuple):
    """Faults have ended long ago, and every client is online and has had time for everything."""

    at: float


class Facts(list):
    """The facts of a run, in order. ``now`` is a function that returns the time."""

    def __init__(self, now):
        super().__init__()
        self._now = now
        self._last = 0.0

    def tick(self):
        """Return a time that is later than that of every fact so far."""
        self._last = max(self._now(), self._last + 1e-7)
        return self._last

    def add(self, kind, *fields):
        self.append(kind(self.tick(), *fields))
