"""Checks that the settings of a JetStream stream cannot lose or refuse records.

Nodes and shards create suitable streams, but an operator may have created or edited the stream.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from storage.log.links import NatsConnection

RECORD_BYTES_MAX: Final = 256 << 10
"""Small enough not to delay our heartbeats or those of NATS: 0.1 s at 20 Mbit/s."""
HEADERS_BYTES: Final = 1024
"""The part of NATS's message size limit that is reserved for headers."""
MESSAGE_BYTES_MIN: Final = 4096
VERSION_LEAST: Final = (2, 11)
"""The first version of nats-server that returns many records for one direct get."""


class UnsuitableError(Exception):
    """NATS or the stream cannot keep a log. The text says why."""


def check_version(client: NatsConnection) -> None:
    """Raise UnsuitableError if a server is too old."""
    version = client.connected_server_version
    if (version.major, version.minor) < VERSION_LEAST:
        least = ".".join(map(str, VERSION_LEAST))
        raise UnsuitableError(f"nats-server is {version}, and {least} is needed")


def faults(config: Mapping[str, Any], log_subject: str, heartbeat_subject: str) -> Iterator[str]:
    """Yield a sentence for each setting with which the stream loses or refuses records.

    config: the stream's configuration, as NATS describes it.
    """
    if config.get("storage") != "file":
        yield "its storage is not `file`"
    if not config.get("allow_direct"):
        yield "it has no `allow_direct`"
    if (retention := config.get("retention", "limits")) != "limits":
        yield f"its `retention` is `{retention}`, and only `limits` keeps records for every node"
    for name in ("max_msgs", "max_msgs_per_subject"):
        if config.get(name, -1) > 0:
            yield f"its `{name}` deletes records that a replica may still need: set it to -1"
    if config.get("persist_mode") == "async":
        yield "its `persist_mode: async` acknowledges a record before the disk has it"
    for name in ("no_ack", "sealed", "allow_msg_counter", "mirror"):
        if config.get(name):
            yield f"it has `{name}`, so it acknowledges no record"
    if config.get("sources"):
        yield "it has `sources`, whose messages would be taken for records"
    subjects = config.get("subjects") or ()
    if not any(_matches(pattern, log_subject) for pattern in subjects):
        yield f"its `subjects` lack {log_subject}"
    if any(_matches(pattern, heartbeat_subject) for pattern in subjects):
        yield f"its `subjects` include {heartbeat_subject}, whose messages are not records"


def record_bytes_max(config: Mapping[str, Any], payload_bytes_max: int) -> int:
    """Return the size of the largest record. Raises UnsuitableError if that is too small.

    payload_bytes_max: the largest message of the servers.
    """
    limits = (size for name in ("max_msg_size", "max_bytes") if (size := config.get(name, -1)) > 0)
    message_bytes_max = min([payload_bytes_max, *limits])
    if message_bytes_max < MESSAGE_BYTES_MIN:
        raise UnsuitableError(
            f"NATS accepts messages of {message_bytes_max} bytes, and {MESSAGE_BYTES_MIN} are "
            "needed: raise `max_payload`, or the stream's `max_msg_size` or `max_bytes`"
        )
    return min(message_bytes_max - HEADERS_BYTES, RECORD_BYTES_MAX)


def _matches(pattern: str, subject: str) -> bool:
    """Return whether a NATS subject matches a pattern with the wildcards ``*`` and ``>``."""
    wanted, tokens = pattern.split("."), subject.split(".")
    if wanted[-1] == ">" and len(tokens) >= len(wanted):
        wanted, tokens = wanted[:-1], tokens[: len(wanted) - 1]
    return len(wanted) == len(tokens) and all(
        one in ("*", token) for one, token in zip(wanted, tokens, strict=True)
    )
