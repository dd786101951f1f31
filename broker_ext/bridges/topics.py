"""Maps topics between the two brokers of a bridge. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from broker_ext.config.bridges import BridgeOptions
from storage.topics.filters import matches

_RESERVED: Final = (b"$SYS/", b"$share/", b"$events/")


class _Mapping(NamedTuple):
    """One pattern in one direction.

    source_filter: the topics that the pattern takes.
    source_prefix: what the pattern removes from a topic.
    target_prefix: what the pattern puts in its place.
    target_filter: the topics that may result.
    """

    source_filter: bytes
    source_prefix: bytes
    target_prefix: bytes
    target_filter: bytes


class TopicMap:
    """The patterns of one bridge. The first pattern that matches a topic maps it."""

    def __init__(self, options: BridgeOptions) -> None:
        self._outbound = [
            _Mapping(
                t.local_filter, t.local_prefix.encode(), t.remote_prefix.encode(), t.remote_filter
            )
            for t in options.outbound
        ]
        self._inbound = [
            _Mapping(
                t.remote_filter, t.remote_prefix.encode(), t.local_prefix.encode(), t.local_filter
            )
            for t in options.inbound
        ]

    def to_remote(self, topic: bytes) -> bytes | None:
        """Return the remote name of a local topic, None = no pattern sends it."""
        return _mapped(self._outbound, topic)

    def to_local(self, topic: bytes) -> bytes | None:
        """Return the local name of a remote topic, None = no pattern receives it."""
        return _mapped(self._inbound, topic)

    def opens(self, topic: bytes) -> bool:
        """Whether clients may publish to a topic that begins with $, because it is bridged."""
        return not topic.startswith(_RESERVED) and self.to_remote(topic) is not None


def _mapped(mappings: Iterable[_Mapping], topic: bytes) -> bytes | None:
    for source_filter, source_prefix, target_prefix, target_filter in mappings:
        if not matches(source_filter, topic):
            continue
        if topic.startswith(source_prefix):
            mapped = target_prefix + topic[len(source_prefix) :]
        else:  # "site/#" matches "site", too
            mapped = target_prefix.removesuffix(b"/")
        # without its prefix, "site/$SYS/x" would become a topic that "#" does not grant
        if mapped and (mapped[:1] != b"$" or target_filter[:1] == b"$"):
            return mapped
    return None
