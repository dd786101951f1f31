"""The program's calls for commands, each recorded as a ``Requested``."""

import asyncio
import os
from datetime import UTC, datetime

from broker_ext import CommandConflict, DurableBroker
from broker_ext.hosting.broker import _Instance
from storage.api.errors import StoreFull, StoreUnavailable
from tests.simulation.clients import SECRET
from tests.simulation.facts import Command, Requested, Status
from tests.simulation.machine import START_S
from tests.simulation.oracle.command_calls import LOCKS, REPLIES, REPLY_WAIT_S, topic_of

ERRORS = {
    CommandConflict: "conflict",
    KeyError: "not found",
    TimeoutError: "timeout",
    StoreFull: "full",
    StoreUnavailable: "unavailable",
    RuntimeError: "no broker",
}
"""The first class that fits an exception gives the result of its call."""


def _public(broker):
    """A node runs the plugin, and only a ``DurableBroker`` has the methods for commands."""
    if isinstance(broker, DurableBroker):
        return broker
    public = DurableBroker("unused")
    public._instance = _Instance(asyncio.get_running_loop(), broker, os.getpid())
    return public


def _arguments(command_id, command):
    """The leading space tells the common rules that no client has published the payload."""
    payload = b" %s %d %s" % (command_id.encode(), command.variant, SECRET)
    date = datetime.fromtimestamp(START_S + command.deadline, UTC)
    return (command.device, payload), {
        "id": command_id,
        "topic": command.topic,
        "expiry": date if command.deadline else command.expiry_s,
        "delay": command.delay_s,
        "response_topic": command.response_topic or None,
    }


async def _perform(broker, verb, command_id, command):
    """Return the result of a call, and the status that the call has reported."""
    match verb:
        case "send":
            arguments, options = _arguments(command_id, command)
            await broker.send(*arguments, **options)
            return "stored", None
        case "publish" | "delay":
            payload = b" %s %s" % (command_id.encode(), SECRET)
            delay_s = command.delay_s if verb == "delay" else None
            await broker.publish(command.topic, payload, qos=1, delay=delay_s)
            return "stored", None
        case "cancel":
            return "cancelled" if await broker.cancel(id=command_id) else "too late", None
        case "reply":
            reply = await broker.reply(command_id, REPLY_WAIT_S)
            return "reported", Status("dropped" if reply is None else "delivered", "", reply)
    status = await getattr(broker, verb)(command_id)
    return "reported", Status(status.state.value, status.reason, status.reply)


def call(world, process, broker, verb, command_id, command=None):
    """Let a process begin a call."""
    since = world.facts.tick()
    is_open, early_s = True, world.deployment.clock_error_s()

    def note(result, status=None):
        nonlocal is_open
        if is_open:
            is_open = False
            world.facts.add(Requested, since, verb, command_id, command, result, status, 0, early_s)

    async def work():
        try:
            note(*await _perform(_public(broker), verb, command_id, command))
        except tuple(ERRORS) as error:
            result = next(name for kind, name in ERRORS.items() if isinstance(error, kind))
            is_ending = world.deployment.program() != (process, broker)
            note("interrupted" if result == "no broker" and is_ending else result)

    process.on_death.append(lambda: note("interrupted"))
    process.spawn(work())


def obey(world, message, call_number):
    """Carry out the words "send:ID:SECONDS" and "recall:ID" in the payload of a message."""
    for word in message.payload.decode().split():
        match word.split(":"):
            case "send", command_id, delay_s:
                lock, replies = LOCKS[0], f"{REPLIES}/{command_id}"
                command = Command(lock, topic_of(lock), 8, float(delay_s), replies)
                arguments, options = _arguments(command_id, command)
                message.send(*arguments, **options)
            case "recall", command_id:
                command = None
                message.cancel(id=command_id)
            case _:
                continue
        fields = "send" if command else "cancel", command_id, command, "", None, call_number
        world.facts.add(Requested, world.facts.tick(), *fields, world.deployment.clock_error_s())
