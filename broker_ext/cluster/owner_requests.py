"""Sends an admin request from a standby to the owner, which alone has the live sessions.

Each request uses a new peer connection, which the standby closes. The request and the response are
each a big-endian u32 length, followed by that many bytes. ``broker_ext.admin.forwarding`` defines
the content.
"""

import asyncio
from typing import Final

from broker_ext.cluster.peers import Purpose, dial
from broker_ext.metrics.nodes import Answerer, OwnerUnreachable
from storage.log.heartbeats import Heartbeat

QUESTION_BYTES_MAX: Final = 1 << 20
"""Larger than any request that the admin API accepts."""
ANSWER_BYTES_MAX: Final = 1 << 28
ANSWER_S: Final = 15.0
"""The timeout for a request and its response. It is shorter than the supervisor's timeout."""
_LENGTH_BYTES: Final = 4


async def ask(owner: Heartbeat | None, question: bytes) -> bytes:
    """Return the owner's answer. Raises OwnerUnreachable."""
    if owner is None:
        raise OwnerUnreachable(was_asked=False)
    try:
        reader, writer = await dial(owner, Purpose.QUESTION)
    except OSError as error:
        raise OwnerUnreachable(was_asked=False) from error
    try:
        async with asyncio.timeout(ANSWER_S):
            writer.write(_framed(question))
            return await _read(reader, ANSWER_BYTES_MAX)
    except (OSError, EOFError) as error:
        raise OwnerUnreachable(was_asked=True) from error
    finally:
        writer.transport.abort()


async def answer(
    answerer: Answerer, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    """Answer the question of one connection. Raises OSError, EOFError."""
    async with asyncio.timeout(ANSWER_S):
        question = await _read(reader, QUESTION_BYTES_MAX)
    answered = await answerer(question)  # a change is never cancelled half-way
    async with asyncio.timeout(ANSWER_S):
        writer.write(_framed(answered))
        await reader.read(1)  # closing first would discard what is not sent yet


def _framed(content: bytes) -> bytes:
    return len(content).to_bytes(_LENGTH_BYTES) + content


async def _read(reader: asyncio.StreamReader, bytes_max: int) -> bytes:
    length = int.from_bytes(await reader.readexactly(_LENGTH_BYTES))
    if length > bytes_max:
        raise ConnectionError("the peer's message is too large")
    return await reader.readexactly(length)
