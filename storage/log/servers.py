"""The settings of the NATS servers that the promises of a node depend on.

The servers tell them to an account that may ask (`cluster-init` writes the export and
the import for that). Otherwise nobody can know them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from typing import Final, NamedTuple

from nats.aio.client import Client
from nats.aio.msg import Msg

from storage.errors import StoreUnusable

QUESTION: Final = "$SYS.REQ.SERVER.PING.VARZ"
ANSWERS_S: Final = 0.15
"""All that are there answer within some 30 ms."""

log = logging.getLogger("amqtt_durable.cluster")


class ServerSettings(NamedTuple):
    """payload_bytes_max: of a message. is_synced: what it acknowledges is on its disk."""

    name: str
    payload_bytes_max: int
    is_synced: bool


async def ask(client: Client) -> list[ServerSettings]:
    """The settings of all servers that answer; [] = this account may not ask."""
    found: list[ServerSettings] = []

    async def answered(answer: Msg) -> None:
        if answer.data:  # else nobody is there to answer
            told = json.loads(answer.data)
            config = told["data"].get("jetstream", {}).get("config", {})
            is_synced = config.get("sync_always", False)
            found.append(
                ServerSettings(told["server"]["name"], told["data"]["max_payload"], is_synced)
            )

    inbox = client.new_inbox()
    answers = await client.subscribe(inbox, cb=answered)
    await client.publish(QUESTION, b"{}", reply=inbox)
    await asyncio.sleep(ANSWERS_S)
    await answers.unsubscribe()
    return found


async def check(client: Client, *, must_sync: bool) -> int:
    """Refuse servers that lose what they acknowledged.

    must_sync: not even a power failure may take what is acknowledged. Returns how large a message
    may be. Raises StoreUnusable.
    """
    found = await ask(client)
    lazy = sorted(one.name for one in found if not one.is_synced)
    if lazy and must_sync:
        raise StoreUnusable(
            f"NATS server {', '.join(lazy)}",
            "it acknowledges before its disk has a message: set `sync_interval: always` there; or"
            " `durability: os` here, if a power failure may take the last moments",
        )
    if not found:
        log.info("the NATS servers do not tell whether they have `sync_interval: always`")
    return min([client.max_payload, *(one.payload_bytes_max for one in found)])
