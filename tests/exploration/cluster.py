"""A cluster for the exploration, in which a ``Chooser`` orders all events.

The nodes run the real ReplicatedStore and engine on in-memory databases. Their shared log can lose
or delay requests and answers. A real commit thread blocks while it waits for the log, so each call
to the log first lets the chooser run any number of other events.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path
from threading import Event
from typing import Any, Final

from storage.api import Batch, Entry, LogState, Op, Outcome, Retain
from storage.api.errors import LeadershipLost, ReplicaMismatch, StoreUnavailable
from storage.disk.identity import IdentityFile, new_identity
from storage.disk.store import DurableStore
from storage.disk.thread import StoreThread
from storage.engine.reads.reading import fetch
from storage.log.api import LogEnds
from storage.log.records import digest, read_head
from storage.log.replica import ReplicatedStore
from storage.rows.kv import ReadTxn, Space, WriteTxn
from storage.rows.meta import StoreCounters, read_counters
from tests.exploration.choices import Chooser, Option, Usual
from tests.exploration.loop import ControlledLoop, LoopClock
from tests.exploration.world import Violation

STEPS_MAX: Final = 20_000
MESSAGES: Final = 2
"""The number of messages that each owner stores."""
LATE_S: Final = 2.5
"""The longest delay of an event. It is long enough for another node to take over."""


class Dead(BaseException):
    """Aborts the running job of a node that has died."""


class Rows:
    """storage.rows.kv.Database and WriteTxn, in memory."""

    def __init__(self) -> None:
        self.spaces: list[dict[bytes, bytes]] = [{} for _ in Space]
        new_identity().write(self)
        StoreCounters().write(self)

    def write[T](self, work: Callable[[WriteTxn], T], *, frees: bool = False) -> T:
        del frees
        before = [dict(space) for space in self.spaces]
        try:
            return work(self)
        except BaseException:
            self.spaces = before
            raise

    def read[T](self, work: Callable[[ReadTxn], T]) -> T:
        return work(self)

    def scrub(self) -> None: ...

    def close(self) -> None: ...

    def get(self, space: Space, key: bytes) -> bytes | None:
        return self.spaces[space].get(key)

    def put(self, space: Space, key: bytes, value: bytes) -> None:
        self.spaces[space][key] = value

    def delete(self, space: Space, key: bytes) -> bool:
        return self.spaces[space].pop(key, None) is not None

    def scan(
        self,
        space: Space,
        start: bytes = b"",
        stop: bytes | None = None,
        *,
        reverse: bool = False,
    ) -> Iterator[tuple[bytes, bytes]]:
        rows = self.spaces[space]
        keys = [key for key in rows if key >= start and (stop is None or key < stop)]
        return iter([(key, rows[key]) for key in sorted(keys, reverse=reverse)])


class Thread(StoreThread):
    """A fake store thread, which runs a job only when the chooser selects it."""

    def __init__(self, rows: Rows) -> None:
        super().__init__()
        self.database = rows
        self.jobs: deque[tuple[Callable[[Any], Any], Callable[[Any], None]]] = deque()
        self.is_busy = False

    def post(self, job: Callable[[Any], Any], done: Callable[[Any], None], **_: bool) -> None:
        self.jobs.append((job, done))

    run_first = StoreThread.run

    def work(self) -> None:
        job, done = self.jobs.popleft()
        self.is_busy = True
        try:
            result = job(self.database)
        except Dead:
            return
        except Exception as error:  # noqa: BLE001 - it is handed to whoever asked
            result = error
        self.is_busy = False
        self._loop.call_soon(done, result)

    async def stop(self) -> None: ...


class Disk(DurableStore):
    """A store in memory."""

    name = "sqlite"

    def __init__(self, rows: Rows) -> None:
        super().__init__(Path("/nowhere"))
        self.thread = Thread(rows)
        self._identity_file = IdentityFile(self._file, self._sidecar, is_synced=True)

    async def _connect(self, file: Path, *, create: bool) -> None: ...

    async def _opened[T](self, boot: Callable[[bool, Any], T]) -> T:
        self._writer = self._reader = self.thread
        self._is_open = True
        return await self._in_writer(lambda rows: boot(False, rows))

    async def close(self) -> None: ...

    def _must_be_in_place(self, now_ms: int) -> None:
        """This store has no files that somebody could delete."""

    def bytes_max(self, _: StoreCounters | LogState) -> int:
        return 1 << 30


class _Closing(Event):
    """An event whose ``wait`` never blocks. Other actors run during calls to the log instead."""

    def wait(self, _: float | None = None) -> bool:
        return self.is_set()


class Node:
    """A cluster node. It also implements ``storage.log.api.Log`` for its own store."""

    record_bytes_max = 4096

    def __init__(self, world: Cluster, name: str) -> None:
        self.world = world
        self.name = name
        self.is_dead = False
        self.is_heard = True
        """Whether the other nodes receive this node's heartbeats."""
        self.rows = Rows()
        self.disk = Disk(self.rows)
        self.replica = ReplicatedStore(
            self.disk, self, world.clock, name, leadership_lost=lambda _: None
        )
        self.replica._closing = _Closing()
        self.heard: Callable[[bytes], None] = lambda _: None
        self.opening = asyncio.ensure_future(self.replica.open())
        self.opening.add_done_callback(self._opened)
        self.left = [b"%s-%d" % (name.encode(), number) for number in range(MESSAGES)]
        """The messages that this node has not stored yet."""
        self.mismatch: ReplicaMismatch | None = None

    def _opened(self, opening: asyncio.Task[Any]) -> None:
        """Begin to store messages once this node is the owner. Failed commits are retried."""
        if isinstance(error := opening.exception(), ReplicaMismatch):
            self.mismatch = error
            return
        if error is not None:
            raise error
        if self.world.is_explored:
            self.store(opening.result().log.head)

    def store(self, head: int) -> None:
        if not self.left:
            return
        payload = self.left[0]
        entries, ops = [Entry(head + 1, b"t", payload, 1)], list[Op]()
        if len(self.left) % 2:  # another node could store this one in any order
            entries, ops = [], [Retain(Entry(1, payload, payload, 1))]
        batch = Batch(entries, ops, self.world.clock.now_ms())

        def done(result: list[Outcome] | BaseException) -> None:
            if isinstance(result, LeadershipLost):
                self.left.clear()
            elif isinstance(result, StoreUnavailable):
                self.replica.submit(batch, done)
            elif isinstance(result, BaseException):
                raise result
            else:
                self.world.acknowledged.append(self.left.pop(0))
                self.store(head + len(entries))

        self.replica.submit(batch, done)

    # ------------------------------------------------------------------------ as the log

    def append(self, before: int, record: bytes) -> bool:
        self.world.others_act(self)
        return self.world.append(before, record)

    def look(self, number: int) -> bytes | None:
        self.world.others_act(self)
        return self._entry(number)

    def _entry(self, number: int) -> bytes | None:
        self._must_live()
        records = self.world.records
        return records[number - 1] if 0 < number <= len(records) else None

    def _must_live(self) -> None:
        if self.is_dead:
            raise StoreUnavailable("it is dead")

    async def ends(self) -> LogEnds:
        self._must_live()
        return LogEnds(1, len(self.world.records))

    async def entry(self, number: int) -> bytes | None:
        return self._entry(number)

    async def read_on(self, after: int) -> list[bytes]:
        if len(self.world.records) > after:
            answer: asyncio.Future[None] = self.world.loop.create_future()
            self.world.reads[self] = answer
            await answer
        self._must_live()
        return self.world.records[after : after + 1]

    async def heartbeat(self, heartbeat: bytes) -> None:
        self._must_live()
        for node in self.world.nodes:
            if node is self or self.is_heard:
                node.heard(heartbeat)

    async def listen(self, heard: Callable[[bytes], None]) -> None:
        self.heard = heard

    async def close(self) -> None: ...


class Cluster:
    """The nodes, their log, and the checks at the end of a run.

    names: the names of the nodes. The first node is the initial owner.
    faults: how many appends may fail.
    """

    def __init__(self, chooser: Chooser, *names: str, faults: int = 0) -> None:
        self.chooser: Chooser = Usual()
        self.loop = ControlledLoop()  # type: ignore[abstract]
        self.clock = LoopClock(self.loop)
        self.records: list[bytes] = []
        self.acknowledged: list[bytes] = []
        self.lost: list[bytes] = []
        """Records that the log has lost, although a majority had stored them."""
        self.late: list[tuple[int, bytes]] = []
        """Appends that are in flight after their sender has given up."""
        self.reads: dict[Node, asyncio.Future[None]] = {}
        self.nodes: list[Node] = []
        self.events: list[tuple[str, Callable[[], bool], Callable[[], None]]] = []
        self.trace: list[str] = []
        self.taken: dict[int, int] = {}
        self.points = self.steps = self.faults = 0
        self._since_s: dict[str, float] = {}
        """Actor -> since when it has had an event ready."""
        self.is_explored = False
        with self.loop.running():
            for name in names:
                self.nodes.append(Node(self, name))
                if len(self.nodes) == 1:
                    self._until(self.nodes[0].opening.done)
            self._until(lambda: all(map(self._has_read_all, self.nodes)))
            self.is_explored = True
            self.nodes[0].store(0)
        self.chooser = chooser
        self.points = 0  # the choices of the setup are no part of a schedule
        self.faults = faults

    # ----------------------------------------------------------------------------- the log

    def add(self, before: int, record: bytes) -> bool:
        """Append a record if the log has exactly ``before`` records. Return whether it had."""
        if len(self.records) != before:
            return False
        self.records.append(record)
        return True

    def append(self, before: int, record: bytes) -> bool:
        """Append a record, possibly with a fault. Return whether the sender sees a success."""
        answers = {
            "the log answers": lambda: self.add(before, record),
            "the request is lost": lambda: False,
            "the answer is lost": lambda: self.add(before, record) and False,
            "the request is late": lambda: bool(self.late.append((before, record))),
        }
        found: list[bool] = []
        options = [
            Option("log", name, lambda do=do: found.append(do()), rank=bool(rank))  # type: ignore[misc]
            for rank, (name, do) in enumerate(answers.items())
            if not rank or self.faults
        ]
        self.faults -= bool(self._choose(options))
        return found[0]

    def others_act(self, node: Node) -> None:
        """Run other events while a node's thread waits for the log."""
        acts = Option(node.name, f"the log gets what {node.name} asks", lambda: None)
        while self._step([acts]) is not acts:
            if node.is_dead:
                raise Dead

    # --------------------------------------------------------------------------- the world

    def event(self, name: str, when: Callable[[], bool], do: Callable[[], None]) -> None:
        """Add an event that happens once, at any moment at which ``when`` is true."""
        self.events.append((name, when, do))

    def die(self, node: Node) -> None:
        node.is_dead = True

    def _options(self) -> list[Option]:
        loop = self.loop
        found = [Option("loop", "the loop goes on", loop.run_next)] if loop.ready else []
        for node in self.nodes:
            if node.disk.thread.jobs and not (node.disk.thread.is_busy or node.is_dead):
                found.append(Option(node.name, f"{node.name} commits", node.disk.thread.work))
            if node in self.reads:
                found.append(
                    Option(f"reads of {node.name}", f"{node.name} reads", self._read(node))
                )
        for name, when, do in self.events:
            if when():
                found.append(Option(name, name, self._happen(name, do)))
        if self.late:
            found.append(Option("network", "a late request arrives", self._arrive))
        if not loop.ready and loop.next_timer_s is not None:
            found.append(Option("clock", "a timer fires", loop.fire_timer))
        return found

    def _read(self, node: Node) -> Callable[[], None]:
        return lambda: self.reads.pop(node).set_result(None)

    def _happen(self, name: str, do: Callable[[], None]) -> Callable[[], None]:
        def happen() -> None:
            self.events = [event for event in self.events if event[0] != name]
            do()

        return happen

    def _arrive(self) -> None:
        self.add(*self.late.pop(0))

    def _choose(self, options: list[Option]) -> int:
        index = self.chooser.choose(options) if len(options) > 1 else 0
        if len(options) > 1:
            if index:
                self.taken[self.points] = index
            self.points += 1
        self.trace.append(options[index].name)
        options[index].do()
        return index

    def _step(self, first: list[Option]) -> Option:
        self.steps += 1
        if self.steps > STEPS_MAX:
            self._broken("it never comes to rest")
        options = [*first, *self._options()]
        now_s = self.loop.time()
        self._since_s = {one.actor: self._since_s.get(one.actor, now_s) for one in options}
        if any(now_s - since_s > LATE_S for since_s in self._since_s.values()):
            options = [one for one in options if one.actor != "clock"]
        chosen = options[self._choose(options)]
        self._since_s.pop(chosen.actor, None)
        return chosen

    def _until(self, is_done: Callable[[], bool]) -> None:
        while not is_done():
            self._step([])

    def run(self) -> None:
        """Run until an owner has stored all its messages and the standbys have read them."""
        log = logging.getLogger("amqtt_durable.cluster")
        before, log.disabled = log.disabled, True
        try:
            with self.loop.running():
                try:
                    self._until(self._is_over)
                    self._look()
                finally:
                    self._end()
        finally:
            log.disabled = before

    def _end(self) -> None:
        """Cancel the nodes' tasks, and close their stores."""
        for node in self.nodes:
            node.opening.cancel()
            self.loop.create_task(node.replica.close())
        while self.loop.ready:
            self.loop.run_next()

    def _is_over(self) -> bool:
        if any(when() for _, when, _ in self.events):
            return False
        owners = [
            node for node in self.nodes if node.replica.owns and not (node.left or node.is_dead)
        ]
        return any(node.is_heard for node in owners) and all(map(self._has_read_all, self.nodes))

    def _has_read_all(self, node: Node) -> bool:
        """Whether a node has applied the whole log, or no longer follows the log."""
        is_busy = bool(node.disk.thread.jobs) or node.disk.thread.is_busy
        return (
            node.is_dead
            or node.opening.done()
            or (node.replica.follower.at.sequence == len(self.records) and not is_busy)
        )

    def _look(self) -> None:
        """Compare what is stored with what was acknowledged, and the nodes with each other."""
        for number, (before, record) in enumerate(pairwise(self.records), 2):
            if read_head(record).before != digest(before):
                self._broken(f"record {number} is of a node that has another record {number - 1}")
        owner = max(self.nodes, key=lambda node: node.replica.owns)
        for node in self.nodes:
            if not node.opening.done() and node.rows.spaces != owner.rows.spaces:
                self._broken(f"{node.name} has other rows than {owner.name}, and does not say so")
        head = read_counters(owner.rows).head
        stored = [entry.payload for entry in fetch(owner.rows, range(1, head + 1))]
        stored += owner.rows.spaces[Space.RETAINED]
        kept = [payload for payload in stored if payload in self.acknowledged]
        if sorted(kept) != sorted(self.acknowledged) and not self.lost:
            self._broken(f"{self.acknowledged} were acknowledged, and {stored} are there")

    def _broken(self, what: str) -> None:
        raise Violation(self.failure_report(what))

    def failure_report(self, what: str) -> str:
        """Return the violation, the schedule that replays it, and the trace."""
        schedule = " ".join(f"{point}={index}" for point, index in self.taken.items())
        lines = "\n  ".join(self.trace)
        return f"broken:\n  {what}\nschedule: {schedule}\n  {lines}"
