"""amqtt's SessionDBPlugin beside ours.

It queues its stored messages again at every start and never deletes them. Our session takes them
over when their client connects; here they are then deleted from its database, so they arrive once.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from typing import Any

from broker_ext.plugin.requires import check
from storage.commit.committer import Committer

log = logging.getLogger("amqtt_durable.seam")


async def clear_queue(plugins: list[Any], committer: Committer, client_id: str) -> None:
    """Delete the queue of a client in each SessionDBPlugin, once our store has its messages."""
    persistence = sys.modules.get("amqtt.contrib.persistence")  # it needs SQLAlchemy
    if persistence is None:
        return
    committed = asyncio.Event()
    committer.after(committed.set)
    await committed.wait()
    table = persistence.StoredSession.__table__
    emptied = table.update().where(table.c.client_id == client_id).values(retained=[])
    for plugin in plugins:
        if isinstance(plugin, persistence.SessionDBPlugin):
            try:
                check("SessionDBPlugin", plugin)
                async with plugin._engine.begin() as transaction:
                    await transaction.execute(emptied)
            except Exception:
                log.exception("SessionDBPlugin will replay the queue of %r", client_id)
