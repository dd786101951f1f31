"""A message that a program publishes, and the options of such a message."""

from collections.abc import Iterable, Mapping
from typing import TypedDict

from broker_ext.values.amounts import Duration
from storage.api import Entry

type Output = tuple[Entry, float]
"""A checked message, and the seconds until the message expires, or 0."""


class OutputOptions(TypedDict, total=False):
    """The keyword arguments of ``DurableSessionPlugin.publish``, except ``wait``."""

    qos: int
    retain: bool
    expiry: Duration | None
    content_type: str | None
    response_topic: str | None
    correlation_data: bytes | None
    user_properties: Mapping[str, str] | Iterable[tuple[str, str]]
