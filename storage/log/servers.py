"""The settings of the NATS servers that the promises of a node depend on.

The servers tell them to an account that may ask (`cluster-init` writes the export and
the import for that). Otherwise nobody can know them.
"""

from __future__ import annotations

import asyncio
import json
import logging
from typing import Final, NamedTuple

from nats.aio.msg import Msg

from storage.errors import StoreUnusable
from storage.log.links import Connection

QUESTION: Final = "$SYS.REQ.SERVER.PING.VARZ"
LOOK_S: Final = 0.02
LOOKS_MAX: Final = 100
"""A silent server must not stop a start. Counted in looks, so that a stall of this process is not
blamed on a server."""

log = logging.getLogger("amqtt_durable.cluster")


class ServerSettings(NamedTuple):
    """payload_bytes_max: of a message. is_synced: what it acknowledges is on its disk."""

    name: str
    payload_bytes_max: int
    is_synced: bool


async def ask(client: Connection, expected: set[str]) -> list[ServerSettings]:
    """The settings of all servers that answer; [] = this account may not ask.

    expected: names of the servers to wait for. Those that stay silent are logged.
    """
    found: list[ServerSettings] = []
    missing = set(expected)

    async def answered(answer: Msg) -> None:
        if not answer.data:  # no responders
            missing.clear()
            return
        told = json.loads(answer.data)
        name, config = told["server"]["name"], told["data"].get("jetstream", {}).get("config", {})
        is_synced = config.get("sync_always", False)
        found.append(ServerSettings(name, told["data"]["max_payload"], is_synced))
        missing.discard(name)

    inbox = client.new_inbox()
    answers = await client.subscribe(inbox, cb=answered)
    await client.publish(QUESTION, b"{}", reply=inbox)
    for _ in range(LOOKS_MAX):
        await asyncio.sleep(LOOK_S)
        if not missing or QUESTION in client.denied_optional:
            break
    else:
        names = ", ".join(sorted(missing))
        log.warning("NATS server %s has not told whether it has `sync_interval: always`", names)
    await answers.unsubscribe()
    return found


async def check(client: Connection, expected: set[str], *, must_sync: bool) -> int:
    """Refuse servers that lose what they acknowledged.

    must_sync: not even a power failure may take what is acknowledged. Returns how large a message
    may be. Raises StoreUnusable.
    """
    found = await ask(client, expected)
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
