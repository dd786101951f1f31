"""Tells an operator what a new message does to the commands that wait on its topic.

The message ends their wait (``routing.waiting``). ``devices`` has the rules that are foreseen here.
"""

from typing import NamedTuple

from broker_ext.commands.record import CommandRecord
from broker_ext.commands.service import CommandService
from broker_ext.routing.waiting import PLACE
from broker_ext.sessions.connect import Registry


class Overtaken(NamedTuple):
    """The commands whose wait a message ends.

    sent: these are published first. That includes their devices' earlier commands of other topics.
    dropped: their devices have no backlog for these, or ``keep: latest`` replaces them.
    """

    sent: list[CommandRecord]
    dropped: list[CommandRecord]


async def overtaken(
    service: CommandService, registry: Registry, topic: bytes, qos: int, delay_ms: int
) -> Overtaken:
    """Foresee the effect of a message, if no device connects before the message is published."""
    router, queues = registry.parts.router, service.devices.queues
    due_ms = router.committer.clock.now_ms() + delay_ms

    def waiting() -> list[CommandRecord]:
        listed = router.waiting.commands.get(topic, ())
        own = (one for one in listed if isinstance(one, CommandRecord))
        return [one for one in own if one.due_ms <= due_ms < one.expires_ms]

    def can_be_sent(one: CommandRecord) -> bool:
        session = registry.owners.get(one.device)
        obstacle, granted_qos = queues[one.device].reach(one, session)
        return not obstacle and (session is not None or granted_qos > 0)

    for device in {one.device for one in waiting()}:
        await service.devices.check(device)
    if qos and router.rules.keeps_latest(topic):
        return Overtaken([], waiting())
    last = {one.device: PLACE(one) for one in waiting() if can_be_sent(one)}
    sent = [
        one
        for device, place in last.items()
        for one in queues[device].commands
        if PLACE(one) <= place and due_ms < one.expires_ms and can_be_sent(one)
    ]
    return Overtaken(sent, [one for one in waiting() if not can_be_sent(one)])
