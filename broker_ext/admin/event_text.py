"""Formats events as sentences for operators. The log shows the same events as fields."""

from contextlib import suppress
from typing import Final

from broker_ext.admin import responses
from broker_ext.admin.loss_list import reason_text
from broker_ext.metrics.durations import duration_text
from broker_ext.metrics.events import Event

VERSIONS: Final = {3: "3.1", 4: "3.1.1", 5: "5"}
SESSIONS: Final = {
    "resumed": "resumed its session",
    "new": "began a new persistent session",
    "transient": "began a clean session",
}
CLOSE_REASONS: Final = {
    "disconnect": "disconnected",
    "disconnect with will": "disconnected and asked for its will to be published",
    "disconnect with an error": "disconnected with an error",
    "connection lost": "lost its connection",
    "keep alive": "missed its keep alive and was disconnected",
    "taken over": "was taken over by a new connection with its client id",
    "kicked": "was disconnected by an operator",
    "resume refused": "was disconnected because it cannot resume",
    "access revoked": "lost its access and was disconnected",
    "shutdown": "was disconnected by the broker's shutdown",
}
"""The phrase for each ``reason`` of the event ``disconnected``."""

TEMPLATES: Final = {
    "refused": "{client} was refused{origin}: {why}.",
    "expired": "The session of {client} expired.",
    "forgotten": "An operator deleted the session of {client}.",
    "unchecked": "{client} resumed unchecked: {why}.",
    "reset": "The session of {client} was reset, because {cause}.",
    "skipped": "{client} lost messages: {why}.",
    "capped": "A limit deleted messages: {why}.",
    "denied": "The ACL denies {client} its {why}.",
    "allowed": "The ACL allows {client} its {why} again.",
    "publish_denied": "The ACL denied a message from {client} to {topic}.",
    "assigned": "An operator gave the session of {client} to {owner}.",
    "will_recovered": "The will of {client} from before a restart: {outcome}.",
    "handshake_failed": "A handshake{origin} failed on listener {listener}: {reason}.",
    "connect_timeout": "A connection{origin} sent no CONNECT within connect_timeout.",
    "reloaded": "The broker reloaded its files.",
    "reload_failed": "A reload failed: {reason}.",
    "sink_paused": "Sink {sink} cannot deliver to {to}: {why}.",
    "sink_resumed": "Sink {sink} delivers to {to} again.",
    "bridge_connected": "Bridge {bridge} connected to {to} with a {session} session.",
    "bridge_disconnected": "Bridge {bridge} is not connected to {to}: {why}.",
    "bridge_session_lost": "Bridge {bridge} may have lost messages at {to} ({code} {reason}).",
    "owner": "Node {node} owns the sessions.",
    "node_came": "Node {node} joined the cluster.",
    "node_left": "Node {node} left the cluster.",
    "node_unfit": "Node {node} cannot take over: {why}.",
    "process_restarted": "The supervisor restarts {process}: {why}.",
    "store_stopped": "The store cannot write: {why}.",
    "store_writes": "The store writes again.",
    "handler_taken": "Process {name} runs the handler {handler}{origin}: {why}.",
    "handler_left": "Process {name} has left the handler {handler}{origin}: {why}.",
    "filter_ended": "Process {name}{origin} has ended the filter {filter} of handler {handler}.",
}
"""The sentence for each kind of event, except ``connected`` and ``disconnected``. The placeholders
are filled from ``Event.about`` and ``_subjects``.
"""


def event_row(event: Event) -> responses.EventRow:
    """Convert an event to a row of the admin API."""
    return {
        "number": event.number,
        "at_ms": event.at_ms,
        "kind": event.kind,
        "client_id": event.client_id,
        "user": event.user,
        "address": event.address,
        "version": event.version,
        "about": event.about,
        "text": sentence(event),
    }


def sentence(event: Event) -> str:
    """Describe an event. Falls back to its log line if the template or a field is missing."""
    with suppress(KeyError):
        if event.kind == "connected":
            return _connected(event)
        if event.kind == "disconnected":
            return _disconnected(event)
        if event.kind == "skipped" and " may " in event.about["why"]:  # the loss is not certain
            return f"{event.client_id}: {event.about['why']}."
        return TEMPLATES[event.kind].format_map(_subjects(event) | event.about)
    return str(event)


def _subjects(event: Event) -> dict[str, str]:
    address = f" from {event.address}" if event.address else ""
    return {
        "client": event.client_id or "A client without an id",
        "origin": address + (f" as user {event.user}" if event.user else ""),
        "cause": reason_text(str(event.about.get("reason"))),
        "owner": f"user {event.user}" if event.user else "the anonymous user",
    }


def _connected(event: Event) -> str:
    session = SESSIONS[event.about["session"]]
    if "no_expiry" in event.about:
        session = "set no session expiry, so its session ends with the connection"
    origin, version = _subjects(event)["origin"], VERSIONS[event.version]
    return f"{event.client_id} connected{origin} with MQTT {version} and {session}."


def _disconnected(event: Event) -> str:
    about = event.about
    end = CLOSE_REASONS.get(about["reason"], f"was disconnected ({about['reason']})")
    why = f" ({about['why']})" if "why" in about else ""
    return (
        f"{event.client_id} {end} after {duration_text(about['seconds'])}{why}. "
        f"Messages: {about['published']:,} published, {about['delivered']:,} delivered."
    )
