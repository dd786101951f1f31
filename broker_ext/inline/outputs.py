"""What ``message.publish`` needs from the broker. ``plugin.publish`` implements the protocol."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Protocol, TypeAlias, TypedDict

from storage.api import Entry

Output: TypeAlias = tuple[Entry, float]
"""A checked message, and the seconds until the message expires, or 0."""


class OutputOptions(TypedDict, total=False):
    """The keyword arguments of ``DurableSessionPlugin.publish``, except ``wait``."""

    qos: int
    retain: bool
    expiry: float | None
    content_type: str | None
    response_topic: str | None
    correlation_data: bytes | None
    user_properties: Mapping[str, str] | Iterable[tuple[str, str]]


class Outlet(Protocol):
    """Publishes the outputs of handlers."""

    def checked(self, topic: str, payload: bytes | str, options: OutputOptions) -> Output:
        """Return an output. Raises TypeError or ValueError. Any thread may call this method."""
        ...

    async def prepare(self, outputs: list[Output]) -> None:
        """Wait until the store can take the outputs of a call. Await nothing before ``route``.

        A shard publishes the outputs here, and not in ``route``.
        """
        ...

    def route(self, outputs: list[Output]) -> None:
        """Add outputs to the open batch. Nothing can refuse an output any more."""
        ...
