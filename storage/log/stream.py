"""The settings of the JetStream stream that the promises of a node depend on.

A node creates a suitable stream. An operator may have created another one before, or edited it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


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
        yield f"its `subjects` include {heartbeat_subject}, whose messages are no records"


def message_limits(config: Mapping[str, Any]) -> list[int]:
    """Return the sizes that a message of the stream must not exceed."""
    return [size for name in ("max_msg_size", "max_bytes") if (size := config.get(name, -1)) > 0]


def _matches(pattern: str, subject: str) -> bool:
    """Return whether a NATS subject matches a pattern with the wildcards ``*`` and ``>``."""
    wanted, tokens = pattern.split("."), subject.split(".")
    if wanted[-1] == ">" and len(tokens) >= len(wanted):
        wanted, tokens = wanted[:-1], tokens[: len(wanted) - 1]
    return len(wanted) == len(tokens) and all(
        one in ("*", token) for one, token in zip(wanted, tokens, strict=True)
    )
