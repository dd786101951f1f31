"""The further processes of an attached program: canaries, leftovers, and those without a database.

The script cannot know which of them the broker elects. So in these worlds, the starts and ends that
the rules for handlers see are the beginnings and ends of the processes' *turns* at the broker.
"""

from functools import partial

from tests.simulation.facts import Down, Noted, Started, Up

STATES = (
    *(f"turn of a {what}" for what in ("narrow canary", "wide canary", "leftover")),
    "turn of a process without its database",
    "process without its database yields",
)


class Fleet:
    """Runs the further processes of a world with one handler.

    start: starts a process with a release. mark: gives a fact to the rules for handlers.
    """

    def __init__(self, world, node, start, mark):
        self._running = None
        self._world, self._node, self._start, self._mark = world, node, start, mark
        self._named = {}
        self._processes = {}
        """The process of each link."""
        self._brokers = []
        self._continues = None
        """The broker and the process of a turn that only the loss of a link has ended."""

    def start_process(self, name, role, release="", *, has_database=True):
        self._world.facts.add(Noted, f"{name} starts, a {role} with the release {release!r}")
        process = self._named[name] = self._start(release)
        process.role, process.has_database = role, has_database

    def end_process(self, name, how="stopped"):
        if (process := self._named.pop(name, None)) is None:
            return
        self._world.facts.add(Noted, f"{name} is {how}")
        if how == "killed":
            process.kill()
        else:
            process.must_stop.set()

    def kill_paused(self):
        """Kill the processes in which a call was fatal. Return whether there was one."""
        names = [name for name, process in self._named.items() if process.is_paused]
        for name in names:
            self.end_process(name, "killed")
        return bool(names)

    def heal(self):
        """The good release stays even without its database, so the broker has to avoid it."""
        for name, process in list(self._named.items()):
            if process.release or process.has_database:
                self.end_process(name)

    def admitted(self, link, process):
        """Note a new link of the running broker."""
        self._processes[link] = process
        if (handlers := self._node.plugin.broker.handlers) not in self._brokers:
            self._brokers.append(handlers)
            handlers.add = partial(self._begin_turn, handlers.add)
            handlers.remove = partial(self._end_turn, handlers.remove)

    def _begin_turn(self, add, handler, *arguments, **named):
        last, self._running = self._running, self._processes[handler.function.__self__.link]
        process, reached = self._running, self._world.reached
        self._world.facts.add(Noted, f"the {process.role} {process.release!r} gets the handler")
        reached[f"turn of a {process.role}"] += 1
        has_yielded = last and last.is_alive and not (last.has_database or last.must_stop.is_set())
        reached["process without its database yields"] += bool(has_yielded and last is not process)
        if self._continues != (self._node.process, process):
            self._mark(Started, process.release)
        self._mark(Up, self._node.options)
        return add(handler, *arguments, **named)

    async def _end_turn(self, remove, runner):
        link = runner._handler.function.__self__.link
        was_open = link.is_open
        self._continues = None if was_open else (self._node.process, self._processes[link])
        self._mark(Down, "stopped" if was_open else "killed")
        await remove(runner)
        if was_open and not link.is_open:
            self._mark(Down, "killed")
