"""An HTTP API that sends commands with a Commander, and reports each outcome and reply.

    pip install fastapi uvicorn
    uvicorn web_commands:app --workers 4

All workers share the journal beside this file. MQTT_PORT in the environment replaces 1883.
On the broker's own host, `broker.send` is simpler: see web_readings.py. The broker needs

    plugins:
      amqtt.plugins.authentication.AnonymousAuthPlugin: {allow_anonymous: true}
      broker_ext.DurableSessionPlugin: {events: true, receipts: ["cmd/#"]}
"""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, HTTPException, Query
from pydantic import BaseModel

from broker_ext.client import AsyncCommander, CommandConflict

PORT = int(os.environ.get("MQTT_PORT", "1883"))
JOURNAL = Path(__file__).with_name("commands.db")
commander = AsyncCommander(JOURNAL, "127.0.0.1", PORT, replies="replies/+")


@asynccontextmanager
async def lifespan(_app):
    async with commander:
        yield


app = FastAPI(lifespan=lifespan)


class Command(BaseModel):
    device: str
    payload: str


@app.put("/commands/{command_id}", status_code=202)
async def send_command(command_id: str, command: Command):
    """The caller chooses the id, so a repeated request sends no second command."""
    try:
        await commander.send(
            command.device,
            command.payload,
            id=command_id,
            expiry=3600,
            response_topic=f"replies/{command.device}",
        )
    except CommandConflict as error:
        raise HTTPException(409, str(error)) from error
    except ValueError as error:
        raise HTTPException(422, str(error)) from error
    return {"id": command_id}


@app.get("/commands/{command_id}")
async def read_command(command_id: str, wait: Annotated[float, Query(ge=0, le=60)] = 0):
    """Wait up to `wait` seconds for the outcome and the reply, then report what is known."""
    try:
        with suppress(TimeoutError, ValueError):  # ValueError: the command asked for no reply
            async with asyncio.timeout(wait):
                await commander.outcome(command_id)
                await commander.reply(command_id)
        status = await commander.status(command_id)
    except KeyError:
        raise HTTPException(404, "no such command") from None
    reply = None if status.reply is None else status.reply.decode(errors="replace")
    return {"state": status.state, "reason": status.reason, "reply": reply}


@app.delete("/commands/{command_id}", status_code=204)
async def forget_command(command_id: str):
    await commander.forget(command_id)
