"""Forwards an admin operation from a shard's standby to the node that owns the shard.

Different hosts own different shards, so without forwarding no host could show all shards. In a
cluster without shards, a standby refers the caller to the owner instead.
"""

import json
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from broker_ext.metrics.nodes import Cluster

type Response = tuple[int, dict[str, Any]]
"""An HTTP status, and a body."""


class ForwardedCall(msgspec.Struct, frozen=True):
    """A call of an operation, as it travels between nodes.

    node: The standby that was asked.
    may_write: Whether its caller may change something.
    """

    name: str
    body: bytes
    node: str
    may_write: bool


async def forward(cluster: Cluster, call: ForwardedCall) -> Response:
    """Send a call to the owner, and return the response. Raises OwnerUnreachable."""
    status, body = json.loads(await cluster.ask_owner(msgspec.msgpack.encode(call)))
    return status, body


async def answer_forwarded(
    carry_out: Callable[[ForwardedCall], Awaitable[Response]], question: bytes
) -> bytes:
    """Run a forwarded call on the owner. Raises ConnectionError if the call is malformed."""
    try:
        call = msgspec.msgpack.decode(question, type=ForwardedCall)
    except msgspec.DecodeError:
        raise ConnectionError("the forwarded request is not understood") from None
    return json.dumps(await carry_out(call)).encode()
