"""Attached programs in the event loop of a test's broker. Each has a real pair of sockets."""

import asyncio
import socket
from itertools import count

from broker_ext.admin.problems import problems_of
from broker_ext.attach.broker_side.attachments import Attachments
from broker_ext.attach.greeting import RELEASE, LinkPurpose
from broker_ext.attach.program_side.program import AttachedProgram
from broker_ext.handlers.declaration import Handler
from tests.support.waiting import until


class Host:
    """The programs of one run of a broker. They end with the broker's handlers."""

    def __init__(self, core, logins=None):
        self.attachments = Attachments(core, logins)
        self.programs = []
        self._clock, self._starts = core.clock, count(1)
        self._stop_handlers, core.handlers.stop = core.handlers.stop, self._stop
        core.host = self
        core.handlers.start()
        self.attachments.start()

    @classmethod
    def of(cls, broker):
        return getattr(broker.core, "host", None) or cls(broker.core)

    async def connect(self, link, host="", address="", purpose=LinkPurpose.ATTACH):
        """Connect a program's link, and return the broker's end."""
        of_broker = self.attachments.admit(RELEASE, purpose, host, address)
        loop, ends = asyncio.get_running_loop(), socket.socketpair()
        await loop.connect_accepted_socket(lambda: of_broker, ends[0])
        await loop.connect_accepted_socket(lambda: link, ends[1])
        return of_broker

    async def start(self, function, name="app", filters=("s/#",), login=None, on=(), **options):
        """on: the name and the address of another host."""
        handlers = [Handler(name, filters, function, **options)] if function else []
        started_s = self._clock.monotonic() + next(self._starts) / 1e6  # the clock may stand still
        program = AttachedProgram(lambda link: self.connect(link, *on), handlers, login, started_s)
        self.programs.append(program)
        await program.start()
        return program

    async def _stop(self):
        await self.attachments.stop()
        for program in self.programs:
            await kill(program)
        await self._stop_handlers()


async def after(broker, seconds):
    """Return the problems of the handler ``app`` when the present condition has lasted a while."""
    await Host.of(broker).attachments.look()
    broker.clock.advance(ms=round(seconds * 1000))
    await Host.of(broker).attachments.look()
    return {one["kind"]: one["text"] for one in problems_of(broker.core, b"$inline/app")}


async def restart(broker, *survivors, logins=None):
    """Restart the broker, and return its host when the surviving programs have returned."""
    for program in survivors:
        Host.of(broker).programs.remove(program)
    await broker.restart()
    host = Host(broker.core, logins)
    for program in survivors:
        host.programs.append(program)
        program._connect = host.connect
    await until(lambda: sum(bool(one.pid) for one in host.attachments._programs) == len(survivors))
    return host


async def kill(program):
    """End a program without a word to the broker."""
    program._staying.cancel_nowait()
    program.link.close()
    program.link.cancel_answers()
    await program.stop()
