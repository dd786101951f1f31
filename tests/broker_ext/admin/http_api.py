"""Serves a broker's admin API, and sends HTTP requests to it."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from broker_ext.access.hashes import Hashes
from broker_ext.access.passwords import PasswordFile
from broker_ext.admin.catalog import OPERATIONS
from broker_ext.admin.health import Health
from broker_ext.admin.listener import AdminListener
from broker_ext.admin.operations import Caller, Operations
from broker_ext.admin.users import UserFiles
from broker_ext.config.settings import AdminSettings
from tests.broker_ext.access.deployment import users, write
from tests.broker_ext.admin.control_socket import TABLE
from tests.support.mqtt import Broker

ARGUMENTS = {
    "session": {"client_id": "online"},
    "trace": {"topic": "a"},
    "cluster_move": {"node": "site-1"},
    "shard_give_up": {"shard": 1},
    "kick": {"client_id": "online"},
    "publish": {"topic": "a", "payload": "1", "user_properties": [["k", "v"]]},
    "publish_preview": {"topic": "cmd/nobody"},
    "message_show": {"offset": 1},
    "retained_show": {"topic": "r"},
    "retained_delete": {"topic": "r"},
    "replay": {"handler": "app", "since_ms": 1, "partial": True},
    "gap_dismiss": {"client_id": "$inline/app"},
    "replay_preview": {"handler": "app", "since_ms": 1},
    "replay_progress": {"handler": "app"},
    "replay_cancel": {"handler": "app"},
    "command_recall": {"id": "c"},
    "command_recall_all": {"device": "d"},
    "command_show": {"id": "unsent"},
    "reply_show": {"id": "replied"},
    "delayed_cancel": {"key": "k"},
    "assign": {"user": "alice", "client_id": "offline"},
    "forget": {"client_id": "offline"},
    "user_add": {"user": "carol"},
    "user_change": {"user": "alice"},
    "user_changed": {"user": "alice"},
    "user_delete": {"user": "bob"},
    "outbox_dead_letters": {"queue": "erp"},
    "outbox_show": {"message_id": 1, "payload": True},
    "outbox_reissue": {"message_id": 1, "actor": "me"},
    "outbox_drop": {"message_id": 2, "actor": "me"},
    "outbox_reissue_many": {"message_ids": [3], "actor": "me"},
    "outbox_drop_many": {"message_ids": [4], "actor": "me"},
    "outbox_outcomes": {"message_ids": [1]},
    "outbox_discard": {"sink": "gone"},
    "outbox_purge": {"done_kept_ms": 0, "dead_kept_ms": 0},
}


class Operator:
    """An HTTP client of the admin API. Its methods send the token, unless given ``token=""``."""

    def __init__(self, listener: AdminListener, session: aiohttp.ClientSession, token: str) -> None:
        self.listener = listener
        self.session = session
        self.token = token

    def request(
        self, method: str, path: str, *, token: str | None = None, given: Any = None, **headers: str
    ) -> Any:
        """Return aiohttp's request, to await or to use as a context manager."""
        if token := self.token if token is None else token:
            headers["Authorization"] = f"Bearer {token}"
        return self.session.request(method, self.listener.url + path, json=given, headers=headers)

    async def ask(self, method: str, path: str, **options: Any) -> tuple[int, Any]:
        async with self.request(method, path, **options) as answer:
            return answer.status, await answer.json()

    async def call(
        self, name: str, *, token: str | None = None, **arguments: Any
    ) -> tuple[int, Any]:
        return await self.ask("POST", f"/api/{name}", token=token, given=arguments)


async def call_read_only(broker: Broker, name: str, **arguments: Any) -> tuple[int, Any]:
    """Call an operation as through a control port whose token other users can read."""
    caller = Caller("test", may_write=False)
    return await Operations(broker.core).answer(name, json.dumps(arguments).encode(), caller)


def user_files(folder):
    """A password file with alice and bob, which no listener uses."""
    file = write(folder / "passwd", users("alice", "bob"))
    return UserFiles([PasswordFile(file, Hashes())])


@asynccontextmanager
async def admin_listener_of(
    broker: Broker, folder: Path, reserved=(), **options: Any
) -> AsyncIterator[Operator]:
    operations = Operations(broker.core, OPERATIONS | TABLE, users=user_files(folder))
    settings = AdminSettings(**{"bind": "127.0.0.1:0", **options})
    listener = AdminListener(
        operations, Health(broker.core, folder, lambda: True), settings, folder, reserved
    )
    listener.start()
    try:
        async with aiohttp.ClientSession() as session:
            yield Operator(listener, session, (folder / "admin.token").read_text().strip())
    finally:
        await listener.stop()
