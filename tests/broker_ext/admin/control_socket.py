"""Serves a broker's control socket, and sends requests and commands to it."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

from typer.testing import CliRunner

from broker_ext.admin.catalog import OPERATIONS
from broker_ext.admin.client import _UnixHttpConnection, call
from broker_ext.admin.control import SOCKET_NAME, Control
from broker_ext.admin.declaration import Declaration
from broker_ext.admin.health import Health
from broker_ext.admin.operations import Operations
from broker_ext.broker import Broker as Core
from broker_ext.cli import app
from storage.api.errors import NotOwner, StoreUnavailable
from tests.support.mqtt import Broker

SECRET = "hunter2-the-secret"  # noqa: S105 - must never appear in a response


async def echo(core: Core, *, word: str, times: int = 1, loud: bool = False) -> str:
    del core
    return (word.upper() if loud else word) * times


async def maybe(core: Core, *, word: str | None = None) -> str | None:
    del core
    return word


async def fails(core: Core, *, kind: str) -> None:
    del core
    raise {
        "bug": RuntimeError(SECRET),
        "store": NotOwner(7),
        "disk": StoreUnavailable(SECRET),
        "argument": ValueError(SECRET),
    }[kind]


TABLE = {run.__name__: Declaration(run, merge=None) for run in (echo, maybe, fails)}


@asynccontextmanager
async def controlled(broker: Broker, folder: Path) -> AsyncIterator[Control]:
    health = Health(broker.core, folder, lambda: True)
    control = Control(Operations(broker.core, OPERATIONS | TABLE), health, folder)
    control.start()
    try:
        yield control
    finally:
        await control.stop()


async def ask(folder: Path, name: str, **arguments: Any) -> Any:
    return await asyncio.to_thread(partial(call, folder, name, timeout_s=10, **arguments))


async def command(folder, *arguments):
    """Run the command line against the control socket in a folder."""
    return await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--data", str(folder)])


async def post(folder: Path, name: str, body: bytes) -> tuple[int, dict[str, Any]]:
    def do() -> tuple[int, dict[str, Any]]:
        connection = _UnixHttpConnection(folder / SOCKET_NAME, 10)
        try:
            connection.request("POST", f"/api/{name}", body)
            answer = connection.getresponse()
            return answer.status, json.loads(answer.read())
        finally:
            connection.close()

    return await asyncio.to_thread(do)
