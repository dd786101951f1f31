"""The results of the admin API. mypy checks the operations against these types, and
``/openapi.json`` is generated from them, docstrings included.

Keys are public: add, but never rename or remove. A time is milliseconds since the epoch, 0 if it
does not apply. The ``next`` of a page is the ``after`` of the following request, and empty on the
last page.
"""

from typing import Any, Literal, NotRequired, TypeAlias, TypedDict

from broker_ext.admin.compat import Counts, RecordKeys


class Problem(TypedDict):
    """Why a request failed. code: the HTTP status."""

    code: int
    message: str


class Failed(TypedDict):
    """The body of every response other than 200."""

    error: Problem


# ------------------------------------------------------------------------------- the broker


class Connected(TypedDict):
    """Connected clients with a persistent (durable) and a clean (transient) session."""

    durable: int
    transient: int


class HistoryExtent(TypedDict):
    """head: the newest offset. floor: nothing is stored up to here. bytes_max: 0 = no limit."""

    generation: str
    head: int
    floor: int
    bytes: int
    bytes_max: int


class History(HistoryExtent):
    """The history and its limits, 0 = none. bytes_per_s: growth over the last hour. full_ms: when
    it reaches bytes_max at that rate. writing: whether the store accepts writes."""

    messages: int
    messages_max: int
    age_max_s: float
    bytes_per_s: int
    full_ms: int
    writing: bool


class Statistics(TypedDict):
    """Counters since the start, and current state. waiting_bytes: not committed yet."""

    counts: Counts
    connections: int
    sessions_connected: Connected
    history: HistoryExtent
    retained: int
    writing: bool
    waiting_bytes: int


class LastHour(TypedDict):
    """One value per 10 seconds, oldest first. at_ms: end of the interval. bytes: history size."""

    at_ms: list[int]
    published: list[int]
    delivered: list[int]
    resumed: list[int]
    unchecked: list[int]
    reset: list[int]
    bytes: list[int]


class EventRow(TypedDict):
    """An event. version: the MQTT protocol level. about: details that depend on the kind."""

    number: int
    at_ms: int
    kind: str
    client_id: str
    user: str
    address: str
    version: int
    about: dict[str, Any]


class EventPage(TypedDict):
    """Events, oldest first."""

    events: list[EventRow]
    next: int


class GroupRow(TypedDict):
    """A shared subscription. members: connected. durable_members: persistent, online or not.
    lag: offsets behind the head. waiting: not assigned to a member. under_way: in flight."""

    name: str
    durable: bool
    members: int
    durable_members: int
    lag: int
    waiting: int
    under_way: int


class GroupPage(TypedDict):
    """Shared subscriptions, by name."""

    groups: list[GroupRow]
    next: str


class RetainedRow(TypedDict):
    """A retained message. origin: the publisher's client id."""

    topic: str
    qos: int
    payload_bytes: int
    origin: str
    expires_ms: int


class RetainedPage(TypedDict):
    """Retained messages, by topic."""

    retained: list[RetainedRow]
    next: str


class Deleted(TypedDict):
    """Whether the topic had a retained message."""

    deleted: bool


# --------------------------------------------------------------------------------- sessions


class Outlook(TypedDict):
    """What a CONNECT without Clean Start would get now. code: 200, 409 or 410."""

    code: int
    session_present: bool
    reason: str
    text: str


class SubscriptionRow(TypedDict):
    """A subscription. It matches messages after since_offset. denied_ms: since when the ACL has
    paused it."""

    filter: str
    qos: int
    since_offset: int
    denied_ms: int


class TopicBacklog(TypedDict):
    """Queued messages of one topic."""

    topic: str
    waits: int


class InFlight(TypedDict):
    """An unacknowledged delivery. State received: QoS 2, between PUBREC and PUBCOMP."""

    offset: int
    topic: str
    packet_id: int
    qos: int
    state: Literal["unsent", "sent", "received"]
    attempts: int


class LossRow(TypedDict):
    """A lost backlog. kind: reset, skipped, expired, forgotten or denied. code: 409, 410 or 0.
    messages: 0 if unknown."""

    client_id: str
    at_ms: int
    kind: str
    code: int
    reason: str
    messages: int


class SessionRow(RecordKeys):
    """A session. A clean (transient) one has only the required keys.

    since_ms: when it connected or went offline. waits: queued and in-flight messages, counted up
    to 10,000. holds: queued bytes. loses_ms: when it will lose messages, if within a day.
    near_limit: the option that it is about to exceed. Only the operation `session` has the lists.
    """

    client_id: str
    user: str
    kind: Literal["durable", "transient"]
    connected: bool
    since_ms: int
    version: int
    waits: NotRequired[int]
    oldest_ms: NotRequired[int]
    holds: NotRequired[int]
    expires_ms: NotRequired[int]
    loses_ms: NotRequired[int]
    near_limit: NotRequired[str]
    now: NotRequired[Outlook]
    subscriptions: NotRequired[list[SubscriptionRow]]
    topics: NotRequired[list[TopicBacklog]]
    under_way_count: NotRequired[int]
    under_way: NotRequired[list[InFlight]]
    losses: NotRequired[list[LossRow]]
    events: NotRequired[list[EventRow]]


class SessionPage(TypedDict):
    """Sessions, the most urgent first."""

    sessions: list[SessionRow]
    next: str


class Affected(TypedDict):
    """The first of some subscribers, empty if there is none, and how many others there are."""

    client_id: str
    at_ms: int
    others: int


class NearLimit(TypedDict):
    """The session that is closest to a limit, and how many others are above 80 % of one."""

    client_id: str
    limit: str
    used: int
    maximum: int
    others: int


class LossReport(TypedDict):
    """last: lost messages within the last day. next: will lose some within a day. largest: has the
    largest backlog. counted_ms: when backlogs were counted for next, near_limit and largest.
    recent: the last 20 losses, newest first. dropped: messages since the start, by reason."""

    last: Affected
    next: Affected
    near_limit: NearLimit | None
    largest: str
    counted_ms: int
    recent: list[LossRow]
    dropped: dict[str, int]


class Assigned(TypedDict):
    """How many sessions this request handed over. Repeat it until next is null."""

    assigned: int
    next: str | None


class Kicked(TypedDict):
    """Whether the client was connected."""

    kicked: bool


class Forgotten(TypedDict):
    """How many sessions this request deleted. Repeat it until next is null."""

    forgotten: int
    next: str | None


# ---------------------------------------------------------------------------------- tracing

Outcome: TypeAlias = Literal[
    "lost",
    "dead letter",
    "waits",
    "under way",
    "expired",
    "superseded",
    "delivered or given up",
    "handed over",
    "its own",
    "not subscribed then",
    "delivered",
]
"""What became of a message for one subscriber, in the order of listing: the worst first."""


class TracedMessage(TypedDict):
    """A message. Only offset and topic are known once it is deleted."""

    offset: int
    topic: str
    qos: NotRequired[int]
    retain: NotRequired[bool]
    origin: NotRequired[str]
    stored_ms: NotRequired[int]
    payload_bytes: NotRequired[int]
    expires_ms: NotRequired[int]


class TracedSubscriber(TypedDict):
    """why: the evidence for the outcome. by_ms: it was delivered no later than this."""

    client_id: str
    outcome: Outcome
    why: str
    by_ms: int


class Trace(TypedDict):
    """counts: subscribers by outcome, also those beyond the limit. more: the list is cut."""

    message: TracedMessage
    counts: dict[str, int]
    subscribers: list[TracedSubscriber]
    more: bool


# ------------------------------------------------------------------------------- the outbox


class QueueRow(TypedDict):
    """A sink or outbox queue.

    backlog: all that it has yet to deliver: waiting, claimed, and messages in the history that
    have not entered the outbox. trouble: why it cannot deliver. oldest_ms: how long the first
    message has been due. next_due_ms: when it will be due.
    """

    queue: str
    destination: str
    backlog: int
    trouble: str
    trouble_since_ms: int
    waiting: int
    claimed: int
    done: int
    dead: int
    superseded: int
    expired: int
    reissued: int
    oldest_ms: int
    next_due_ms: int


class OutboxMessage(TypedDict):
    """A message of the outbox. until_ms: end of its lease. said: the receiver's last response.
    The optional keys need has_body; payload is base64."""

    id: int
    queue: str
    state: str
    failure: str
    attempts: int
    attempts_max: int
    destination: str
    offset: int
    created_ms: int
    due_ms: int
    until_ms: int
    ended_ms: int
    reissue_of: int
    reissued_as: int
    said: str
    has_body: bool
    topic: NotRequired[str]
    qos: NotRequired[int]
    payload_bytes: NotRequired[int]
    expires_ms: NotRequired[int]
    payload: NotRequired[str]


class DeadLetterPage(TypedDict):
    """Dead letters, oldest first."""

    dead_letters: list[OutboxMessage]
    next: str


class Reissued(TypedDict):
    """A dead letter, and the new message that replaces it."""

    message_id: int
    new_id: int
    queue: str


class Dropped(TypedDict):
    """The dead letter was deleted."""

    dropped: bool


class Purged(TypedDict):
    """How many messages this request deleted. Repeat it while more is true."""

    messages: int
    more: bool


class AuditRow(TypedDict):
    """Who reissued a dead letter, or deleted it (new_id is 0)."""

    number: int
    at_ms: int
    actor: str
    queue: str
    message_id: int
    new_id: int


class AuditPage(TypedDict):
    """Audit records, oldest first."""

    records: list[AuditRow]
    next: int
