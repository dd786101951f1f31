"""Checks that the NATS servers sync each record, and finds their message size limit.

A server without ``sync_interval: always`` can lose acknowledged records in a power cut. Servers
reveal this setting only to an account that may query them, which `cluster-init` configures. Without
that permission, the setting cannot be checked.
"""

import asyncio
import json
import logging
from contextlib import suppress
from typing import Final, NamedTuple

from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.errors import Error

from storage.api.errors import StoreUnusable
from storage.log.links import NatsConnection, NatsLinks

QUESTION: Final = "$SYS.REQ.SERVER.PING.VARZ"
LOOK_S: Final = 0.02
LOOKS_MAX: Final = 100
"""How often to poll for answers, so that a silent server cannot block a start.

The wait is counted in polls, so a pause of this process is not blamed on a server.
"""

log = logging.getLogger("amqtt_durable.cluster")


class ServerSettings(NamedTuple):
    """The settings of one NATS server.

    payload_bytes_max: the largest message.
    is_synced: what the server acknowledges is on its disk.
    """

    name: str
    payload_bytes_max: int
    is_synced: bool


async def ask(links: NatsLinks, expected: set[str]) -> list[ServerSettings]:
    """Return the settings of all servers that answer. The list is empty without permission.

    The request is sent on every connection, because the routes between the servers may be down.

    expected: the names of the servers to wait for. Servers that stay silent are logged.
    """
    found: dict[str, ServerSettings] = {}
    missing = set(expected)

    async def answered(answer: Msg) -> None:
        if not answer.data:  # no responders
            missing.clear()
            return
        told = json.loads(answer.data)
        name, config = told["server"]["name"], told["data"].get("jetstream", {}).get("config", {})
        is_synced = config.get("sync_always", False)
        found[name] = ServerSettings(name, told["data"]["max_payload"], is_synced)
        missing.discard(name)

    inboxes: dict[NatsConnection, Subscription] = {}
    for _ in range(LOOKS_MAX):
        for client in links.clients():
            if client not in inboxes:
                inboxes[client] = await client.subscribe(client.new_inbox(), cb=answered)
                await client.publish(QUESTION, b"{}", reply=inboxes[client].subject)
        await asyncio.sleep(LOOK_S)
        if not missing or any(QUESTION in client.denied_optional for client in inboxes):
            break
    else:
        names = ", ".join(sorted(missing))
        log.warning("NATS server %s has not told whether it has `sync_interval: always`", names)
    for inbox in inboxes.values():
        with suppress(Error):  # a silent server has lost its connection meanwhile
            await inbox.unsubscribe()
    return list(found.values())


async def check(links: NatsLinks, expected: set[str], *, must_sync: bool) -> int:
    """Check the servers, and return the largest message size that all of them accept.

    must_sync: raise StoreUnusable if a server acknowledges messages before syncing them.
    """
    found = await ask(links, expected)
    lazy = sorted(one.name for one in found if not one.is_synced)
    if lazy and must_sync:
        raise StoreUnusable(
            f"NATS server {', '.join(lazy)}",
            "it acknowledges before its disk has a message: set `sync_interval: always` there; "
            "or `durability: os` here, if a power cut may lose the last commits",
        )
    if not found:
        log.info("the NATS servers do not tell whether they have `sync_interval: always`")
    greeted = (client.max_payload for client in links.clients())
    return min([*greeted, *(one.payload_bytes_max for one in found)])
