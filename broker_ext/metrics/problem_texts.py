"""What `problems` and the dashboard say about each problem: what is wrong, and the remedy."""

from typing import Final

from broker_ext.config.rate_limit import PublishRate
from broker_ext.metrics.problem_kinds import (
    JOIN,
    BadPacket,
    ClientProblem,
    Denial,
    FirstMessage,
    IgnoredName,
    InvalidFilter,
    ProblemKind,
    Unacknowledged,
)
from broker_ext.metrics.problem_tables import (
    Recurrence,
    Streak,
)
from broker_ext.system.command_lines import command
from broker_ext.wire import has_control_character, is_reserved
from broker_ext.wire.reasons import TEMPORARY_REFUSALS

OTHER_USER: Final = "the session belongs to another user"
"""The reason string of a refused CONNECT."""


def _problem(kind: ProblemKind, streak: Streak, text: str) -> ClientProblem:
    last = streak.last
    return ClientProblem(last.client_id, kind, streak.times, streak.since_ms, last.at_ms, text)


def refused_problem(streak: Streak, *, is_online: bool, text_max: int) -> ClientProblem:
    """Describe refused logins. Their events truncate a client id or user to ``text_max``."""
    last = streak.last
    logins = "1 login" if streak.times == 1 else f"{streak.times:,} logins"
    user = f"as user {last.user}" if last.user else "without a user name"
    details = f"{last.about.get('why')}. The last came from {last.address or 'a proxy'} {user}."
    if is_online:
        text = f"{logins} of another client with this id refused: {details}"
        return _problem(ProblemKind.REFUSED, streak, text)
    if last.about.get("code") in TEMPORARY_REFUSALS and "no_connack" not in last.about:
        details += (
            " Some clients never reconnect after a refusal. Set reconnectOnConnackError: true in "
            "MQTT.js, or on_unavailable: close on the broker."
        )
    if last.about.get("why") == OTHER_USER:
        is_whole = max(len(last.client_id), len(last.user)) < text_max
        cure = _assign(last.client_id, last.user) if is_whole else "the command assign"
        details += f" If this is the same device with a new user, {cure} keeps its session."
    return _problem(ProblemKind.LOCKED_OUT, streak, f"{logins} refused: {details}")


def _assign(client_id: str, user: str) -> str:
    owner = ["--to", user] if user else ["--to-anonymous"]
    # An id that looks like an option cannot be typed before `--data`, which the CLI appends.
    return command("assign", "CLIENT_ID" if client_id.startswith("-") else client_id, *owner)


def takeover_problem(streak: Streak) -> ClientProblem:
    addresses = streak.earlier_address, streak.last.address
    hosts = " and ".join(sorted({address.rpartition(":")[0] for address in addresses} - {""}))
    text = (
        f"{streak.times:,} takeovers in quick succession{hosts and f', from {hosts}'}. "
        "Two clients may be using this client id."
    )
    return _problem(ProblemKind.TAKEOVERS, streak, text)


def unacknowledged_problem(message: Unacknowledged, since_ms: int, now_ms: int) -> ClientProblem:
    text = (
        f"The oldest of {message.in_flight:,} in-flight messages"
        if message.in_flight > 1
        else "An in-flight message"
    )
    text += f" has not been acknowledged for {(now_ms - since_ms) // 60_000:,} min."
    kind = ProblemKind.NO_ACKS
    return ClientProblem(message.client_id, kind, message.in_flight, since_ms, now_ms, text)


def no_expiry_problem(streak: Streak) -> ClientProblem:
    text = (
        "MQTT 5 with Clean Start 0, but no Session Expiry Interval: the session ends with the "
        "connection, and nothing is queued. Set the interval in the client."
    )
    return _problem(ProblemKind.NO_EXPIRY, streak, text)


def gap_text(refusals: Recurrence[int]) -> str:
    if refusals.last == 409:
        return "The follower could not resume (409): the store was restored or replaced."
    return (
        "The follower could not resume (410): messages after its position are not stored. "
        "Check retain_for, max_bytes and history_filters."
    )


def hang_up_text(hang_ups: Recurrence[FirstMessage | BadPacket]) -> str:
    if isinstance(hang_ups.last, BadPacket):
        return (
            f"The broker has ended {hang_ups.times:,} connections in a row because of the client's "
            f"own packet: {hang_ups.last.why}. If the client resends that packet after each "
            "reconnect, its later messages never arrive."
        )
    first = hang_ups.last
    if first.is_pubrel:
        return (
            f"{hang_ups.times:,} connections in a row ended before the client answered the same "
            f"PUBREL, with packet id {first.packet_id}. Some clients hang up at a PUBREL after a "
            "reboot. The option max_delivery_attempts gives up on such a PUBREL. But a bad link "
            "looks the same, and the client could then miss good messages. If too many packets at "
            "once overflow the client, lower max_inflight."
        )
    text = (
        f"{hang_ups.times:,} connections in a row ended before the client acknowledged the same "
        f"message: {first.payload_bytes:,} bytes to {quoted(first.topic)}."
    )
    if has_control_character(first.topic):
        text += " Some clients hang up at a control character in a topic."
    return (
        f"{text} If too many messages at once overflow the client, lower max_inflight. If this "
        "message is the cause, the option max_delivery_attempts gives up on the message. But a bad "
        "link looks the same, and good messages would then become dead letters."
    )


def full_queue_text(drops: Recurrence[bool]) -> str:
    """Describe the drops. Their detail says whether the subscriber is the program's own code."""
    messages = "1 message" if drops.times == 1 else f"{drops.times:,} messages"
    if drops.last:
        return (
            f"{messages} dropped, because the handler or subscription is too slow and its queue in "
            "memory is full. Publish and subscribe with QoS 1, which queues on disk for a handler "
            "or a named subscription. Or let a handler take several messages in one call (batch), "
            "or raise max_queued_bytes."
        )
    return (
        f"{messages} dropped, because the client receives too slowly and its queue in memory is "
        "full (max_queued_messages, max_queued_bytes or max_total_queued_bytes). A persistent "
        "session with QoS 1 queues on disk instead."
    )


def retained_full_text(losses: Recurrence[bytes]) -> str:
    messages = "1 message" if losses.times == 1 else f"{losses.times:,} messages"
    return (
        f"{messages} not retained, because the broker is at max_retained_messages or "
        f"max_retained_bytes. The last was for {quoted(losses.last)}. Raise the limit, or delete "
        "retained messages."
    )


def subscriptions_full_text(refusals: Recurrence[bytes]) -> str:
    return (
        f"The subscription to {quoted(refusals.last)} was refused, because the client is at "
        "max_subscriptions, or at a fixed limit that the log names. A persistent session keeps its "
        "old subscriptions: let the client unsubscribe or use a wildcard, or raise the option."
    )


def invalid_filter_text(refusals: Recurrence[InvalidFilter]) -> str:
    return (
        f"The subscription to {quoted(refusals.last.filter)} was refused: {refusals.last.why}. "
        "Many clients ignore that refusal, and then receive nothing."
    )


def qos0_backlog_text(_delays: Recurrence[None]) -> str:
    return (
        "QoS 1 and 2 messages wait behind stored QoS 0 messages, because the client receives too "
        "slowly. Let the client subscribe to the QoS 0 topics with QoS 0, give those topics "
        "keep: latest or expire_after, or set queue_qos0: false."
    )


def denial_text(denials: Recurrence[Denial]) -> str:
    action, topic = denials.last
    if action == JOIN:
        return (
            f"The ACL denies the shared subscription {quoted(topic)}. A member needs read access "
            "to some of its topics, or with shards to all of them."
        )
    messages = "1 message" if denials.times == 1 else f"{denials.times:,} messages"
    text = f"{messages} denied by the ACL. The client may not {action} {quoted(topic)}."
    if topic.startswith(b"$"):
        text += " A rule for # does not cover topics that begin with $."
    return text


def dollar_topic_text(drops: Recurrence[Denial]) -> str:
    action, topic = drops.last
    messages = "1 message" if drops.times == 1 else f"{drops.times:,} messages"
    if not is_reserved(topic):
        return (
            f"{messages} reached nobody, because {quoted(topic)} has no subscriber. A filter that "
            "begins with a wildcard matches no $ topic, and the features of other brokers, such as "
            "$delayed/, do not exist here."
        )
    return (
        f"{messages} dropped. The client may not {action} {quoted(topic)}, because the topic "
        "is reserved for the broker. No ACL rule can allow that, so use another topic."
    )


def ignored_name_text(logins: Recurrence[IgnoredName]) -> str:
    ignored = f"The user name {quoted(logins.last.name)} is ignored"
    if logins.last.has_certified_id:
        return (
            f"{ignored}, because UserAuthCertPlugin verifies only the client id. The client id is "
            "the user instead: grant the client's rights to that user, or with %c."
        )
    return (
        f"{ignored}, because nothing has verified the name. The client has only "
        "anonymous rights: let the client log in with a password, token or certificate."
    )


def throttled_text(waits: Recurrence[PublishRate]) -> str:
    limits = {"messages": waits.last.messages_per_second, "bytes": waits.last.bytes_per_second}
    rate = " and ".join(f"{limit:,} {unit}" for unit, limit in limits.items() if limit)
    return f"The client publishes more than its rate_limit of {rate} a second, and is slowed down."


def login_queue_text(queue: Recurrence[int]) -> str:
    return (
        f"Logins had to wait for a slow login function or plugin, up to {queue.last:,} at a time. "
        "This is normal while a fleet reconnects. Otherwise, the login check is failing or "
        "overloaded: look for its errors in the log, and check the database or server that it uses."
    )


def waiting_upload_text(_waits: Recurrence[None]) -> str:
    return (
        "A large message had to wait, because memory and temporary files were at their limits. "
        "Free disk space, raise the limit on open files, or raise commit_bytes_max."
    )


def connect_timeout_text(timeouts: Recurrence[str]) -> str:
    connections = "1 connection" if timeouts.times == 1 else f"{timeouts.times:,} connections"
    return (
        f"{connections} closed, because no CONNECT arrived within connect_timeout. The last came "
        f"from {timeouts.last or 'a proxy'}. If that is a device on a slow link, raise the option. "
        "Port scanners cause this too."
    )


def quoted(topic: bytes) -> str:
    """Quote and escape a topic, which may have been truncated within a UTF-8 character."""
    return repr(topic.decode(errors="ignore"))
