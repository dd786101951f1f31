"""The sentences that allow the oracle's exemptions."""

from typing import NamedTuple


class Sentence(NamedTuple):
    """A documented exception to a promise.

    name: the name in the report of what was reached.
    source: a page of the manual, or the path of a source file or of a package's README.
    text: a part of the sentence.
    """

    name: str
    source: str
    text: str


def cite(name, source, text):
    return Sentence(name, source, text)


# Why a message does not arrive. The name is the reason in its receipt.
EXPIRED = cite("expired", "mqtt", "Expired messages are not delivered.")
SUPERSEDED = cite("superseded", "retention", "receive only the latest message of each topic")
SESSION_RESET = cite(
    "session_reset", "concepts", "it begins again, without subscriptions and backlog"
)
SESSION_EXPIRED = cite("session_expired", "retention", "The session and its backlog are deleted.")
SESSION_ENDED = cite("session_ended", "concepts", "lives in memory and ends with its connection")
UNSUBSCRIBED = cite(
    "unsubscribed", "events", "was queued for a subscription that the client removed"
)
RETENTION = cite("retention", "events", "was deleted by `max_age`, `max_bytes` or `max_messages`")
REJECTED = cite("rejected", "events", "was answered with an error")
FORBIDDEN = cite("forbidden", "access", "A denied message is dropped")
TOO_LARGE = cite("too_large", "events", "exceeds the subscriber's Maximum Packet Size")
NEVER_ACKNOWLEDGED = cite(
    "never_acknowledged", "retention", "the broker gives up after five connections"
)
ONLY_COUNTED = cite(
    "given up in memory", "retention", "have clean sessions, the message is dropped"
)
QUEUE_FULL = cite("queue_full", "events", "found the queue of a clean session full")
UNCHECKED = cite("restored", "libraries", "Later messages and subscriptions are missing")
WITHHELD = cite("withheld from a new URL", "edits", "so it sends no order there")
NEWEST_REPEATED = cite("newest state repeated", "webhooks", "The newest is then repeated too")

LAST_MEMBER = cite("last member", "events", "or its shared subscription lost its last member")
JOINS_BACKLOG = cite(
    "QoS 0 in a backlog",
    "broker_ext/sessions/README.md",
    "later messages join it and count towards its limits",
)
QOS0_YIELDS = cite("QoS 0 yields", "retention", "QoS 0 messages are dropped first")
QOS0_NOT_QUEUED = cite(
    "QoS 0 not queued", "guarantees", "offline sessions get only some QoS 0 messages, or none"
)
NO_BACKLOG = cite("command for QoS 0", "commands", "`dropped` instead if the device has no backlog")
NOTICED_BY_SWEEP = cite(
    "deleted command noticed late", "broker_ext/commands/devices.py", "Notice what has no event"
)
QOS0_ABOUT_TO_BE_SENT = cite(
    "QoS 0 about to be sent",
    "guarantees",
    "loses the queued QoS 0 messages that were about to be sent",
)

# Why a message arrives after a denial
KEPT_IS_OVERTAKEN = cite("kept backlog is overtaken", "access", "The other subscriptions continue")
DENIAL_FORGOTTEN = cite(
    "visit forgotten in a crash",
    "broker_ext/history/kept_backlogs.py",
    "After a crash, the client counts as offline since its cursor was last stored",
)

# Why a follower misses a message, or gets a 410
FOLLOWER_DENIED = cite("follower denied", "followers", "denies are skipped without an exception")
DELETED_BEFORE_START = cite(
    "deleted before a follower's start", "mqtt", "were deleted before the SUBSCRIBE cause no 410"
)
TOO_OLD_TO_FOLLOW = cite(
    "too old to follow", "followers", "Unread messages are deleted after `retain_for`"
)
RETAIN_FOR_YIELDS = cite(
    "retain_for yields", "retention", "gives way to `max_bytes`, `max_messages` and the disk"
)

# Why another member of a group gets a message
MEMBER_CONGESTED = cite(
    "member congested", "broker_ext/sessions/README.md", "is skipped while its send buffer is full"
)

# Why a CONNACK gives no reason
REPORTS_END = cite(
    "reports end", "guarantees", "or has subscribed or published on three connections"
)
SESSION_MISSING = cite(
    "session missing",
    "broker_ext/history/missing_sessions.py",
    "for a year every new session gets the notice",
)
NOTICE_EXPIRES = cite("notice expired", "configuration", "ten times the session's expiry interval")

# Why a publisher is refused
DISK_FULL = cite("refused for a full disk", "mqtt", "or commits fail for lack of disk space")

# Why something comes again
QOS0_SUPERSEDES = cite(
    "QoS 0 behind the latest", "retention", "it supersedes only other QoS 0 messages"
)
RESENT = cite("sent twice", "devices", "cannot recognize a message that is sent again as a new one")
AGAIN_AFTER_RESTORE = cite(
    "again after a restore", "libraries", "earlier messages may arrive again"
)
RESET_REPEATED = cite("reset repeated", "guarantees", "repeats a 409 or 410 in every CONNACK")
STATE_DISCARDED = cite("state discarded", "guarantees", "may receive a QoS 2 message twice")
NOT_RESENT = cite("not resent", "mqtt", "expired QoS 1 message is dropped instead of retransmitted")
IN_FLIGHT_EXPIRED = cite("expired in flight", "mqtt", "is retransmitted, even with 0 seconds left")

# Why a receipt or a will is missing
CLEAN_CRASH = cite(
    "no receipt after a crash", "events", "or for a clean session that dies with the broker"
)
GAP = cite("gap", "events", "Receipts of this subscriber [may be missing]")
WILL_DROPPED = cite(
    "will dropped", "mqtt", "It is dropped if its client resumes the session in time"
)
WILL_DELETED = cite("will deleted", "mqtt", "is deleted if its client id connects in that time")
WILL_DISCARDED = cite("will discarded", "events", "`publish_wills_after_crash` is off")
WILL_EARLY = cite(
    "will early",
    "broker_ext/sessions/README.md",
    "It is published at once, before the new connection's",
)
WILL_SUPERSEDED = cite(
    "will superseded", "broker_ext/sessions/README.md", "its topic has a newer retained message."
)

# Why the accounts differ
DEAD_LETTER_IS_KEPT = cite("dead letter is not counted", "metrics", "until a limit deletes it")
BOTH_REASONS = cite(
    "counted for both reasons", "broker_ext/metrics/counters.py", "counts for both reasons"
)
ESTIMATE = cite("estimate", "broker_ext/metrics/counters.py", "and the drop counter are estimates")
OTHER_SUBSCRIBER = cite(
    "pending beside another subscriber", "commander", "there is no receipt for the device"
)
