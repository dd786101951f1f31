"""Publishes ``$events/active/SOURCE`` and ``$events/silent/SOURCE``, for the option ``silence``.

Periods are measured in *listening time*, which passes only while the broker accepts messages.
A source is silent after one period without a break, or after two periods in all. So a break that
swallows a report causes no alarm, and frequent breaks delay an alarm by one period at most.
After a start, each source also gets ``will_recovery_delay`` to reconnect.

The store has a state for each active source, which changes in the commit of the source's event.
The time of the last message is not stored. Instead, a start *marks* each unmarked source with the
listening time, and the source's next message clears the mark. The listening time is stored each
time a run has doubled its length, so that even a run that is killed counts at least half.
"""

import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import islice
from typing import Final

import msgspec

from broker_ext.config.settings import Settings
from broker_ext.config.silence import SilenceRule
from broker_ext.events.publisher import PREFIX, QOS
from broker_ext.metrics.log_limits import LoggedSubjects
from broker_ext.routing.router import Router
from storage.api import DropState, StateKind
from storage.commit.policy import Wait
from storage.rows.kv import U64
from storage.rows.names import NameCache
from storage.topics.filters import Filters, covers, matches

log = logging.getLogger("amqtt_durable.receipts")

type _Stored = tuple[bytes, int | None]
"""The name of a source, and its mark."""
SOURCES: Final = StateKind[_Stored](b"\x00source\x00", tuple[bytes, int | None])
LISTENED: Final = StateKind[int](b"\x00listened\x00", int)

BREAK_S: Final = 2.0
"""An event loop or a commit that stands still for this long is a break."""
SLICE_EVENTS: Final = 128
NAME_BYTES_MAX: Final = 4096


@dataclass(slots=True, eq=False)
class _Source:
    """An active source.

    row: the number in the key of its state, or 0 until ``active`` is published.
    heard_ms: the listening time of the last message, or the mark.
    """

    name: bytes
    period_ms: int
    row: int = 0
    heard_ms: int = 0
    is_marked: bool = False


class SilenceWatch:
    """The sources of one broker. Call ``load``, ``start``, and then ``look`` twice a second.

    is_writing: tells whether the broker can store messages now.
    """

    def __init__(self, router: Router, settings: Settings, is_writing: Callable[[], bool]) -> None:
        self._router = router
        self._committer = router.committer
        self._is_writing = is_writing
        self._sources_max = settings.max_silence_sources
        self._recovery_ms = round(settings.will_recovery_delay_s * 1000)
        self._rules: Filters[SilenceRule] = Filters()
        for rule in settings.silence:
            self._rules[rule.filter] = rule
        self._names: NameCache[bytes, tuple[bytes, ...]] = NameCache(65_536, 8 << 20)
        self._sources: dict[bytes, _Source] = {}
        self._queues = defaultdict[tuple[int, bool], OrderedDict[_Source, None]](OrderedDict)
        """By period and ``is_marked``, the announced sources in the order of ``heard_ms``."""
        self._fresh: dict[_Source, None] = {}
        """The sources that were heard since the last look."""
        self._untold: dict[_Source, None] = {}
        self._unwatched: list[_Source] = []
        """No filter matches these sources. They stay for a rollback, until room is needed."""
        self._last_row = self._marks = 0
        self._now_ms = self._started_ms = self._saved_ms = self._resumed_ms = 0
        self._looked_s: float | None = None
        self._logged = LoggedSubjects(self._committer.clock.monotonic)

    async def load(self) -> None:
        """Read and mark the active sources. Raises StoreError."""
        store = self._committer.store
        now_ms = await LISTENED.read(store) or 0
        self._now_ms = self._started_ms = self._saved_ms = self._resumed_ms = now_ms
        async for key, (name, mark) in SOURCES.read_all(store):
            self._last_row = row = int.from_bytes(key.removeprefix(SOURCES.prefix))
            new_mark = None
            if period_ms := self._period_ms(name):
                new_mark = now_ms if mark is None else min(mark, now_ms)
                self._sources[name] = _Source(name, period_ms, row, new_mark, is_marked=True)
            else:
                self._sources[name] = _Source(name, 0, row)
                self._unwatched.append(self._sources[name])
            if new_mark != mark:
                self._committer.submit(SOURCES.put((name, new_mark), key))
        marked = [one for one in self._sources.values() if one.is_marked]
        for source in sorted(marked, key=lambda one: one.heard_ms):
            self._queues[source.period_ms, True][source] = None
        self._marks = len(marked)

    def start(self) -> None:
        """Begin to count, because clients can connect."""
        self._looked_s = self._committer.clock.monotonic()

    def _period_ms(self, name: bytes) -> int:
        """Return the period of the narrowest filter, or the longest of several, or 0."""
        rules = [one for one in self._rules.values() if matches(one.stem, name)]
        periods = (
            rule.period_ms
            for rule in rules
            if not any(rule.stem != one.stem and covers(rule.stem, one.stem) for one in rules)
        )
        return max(periods, default=0)

    def heard(self, topic: bytes) -> None:
        """Note a sign of life, before its message is routed."""
        names = self._names.get(topic)
        if names is None:
            levels = topic.split(b"/")
            cuts = {rule.stem.count(b"/") + 1 for rule in self._rules.match(topic)}
            names = tuple(b"/".join(levels[:cut]) for cut in sorted(cuts))
            self._names.keep(topic, names, len(topic) * (1 + len(names)))
        for name in names:
            source = self._sources.get(name)
            if source is None:
                self._add(name)
                continue
            self._fresh[source] = None
            if source.is_marked:
                del self._queues[source.period_ms, True][source]
                source.is_marked, self._marks = False, self._marks - 1
                self._store(source)

    def _add(self, name: bytes) -> None:
        if len(self._sources) >= self._sources_max and self._unwatched:
            self._drop(self._unwatched.pop())
        if len(self._sources) >= self._sources_max or len(name) > NAME_BYTES_MAX:
            if self._logged.may_log("full"):
                log.warning("silence: a new source is not watched; see max_silence_sources")
            return
        source = self._sources[name] = _Source(name, self._period_ms(name))
        if self._can_store:
            self._announce(source)
        else:
            self._untold[source] = None

    def _announce(self, source: _Source) -> None:
        self._last_row = source.row = self._last_row + 1
        self._fresh[source] = None
        self._store(source)
        self._publish("active", source)

    def _store(self, source: _Source) -> None:
        put = SOURCES.put((source.name, None), SOURCES.prefix + U64.pack(source.row))
        self._committer.submit(put, wait=Wait.INTERVAL)

    def _drop(self, source: _Source) -> None:
        del self._sources[source.name]
        self._marks -= source.is_marked
        self._committer.submit(DropState(SOURCES.prefix + U64.pack(source.row)), wait=Wait.INTERVAL)

    def _publish(self, kind: str, source: _Source) -> None:
        committer = self._committer
        fields = {
            "event": kind,
            "at_ms": committer.timeline.date_of(committer.clock.now_ms()),
            "source": source.name.decode(),
            "period_ms": source.period_ms,
        }
        topic = b"%s%s/%s" % (PREFIX, kind.encode(), source.name)
        self._router.publish(topic, msgspec.json.encode(fields), QOS, saves_packet_id=True)

    @property
    def _can_store(self) -> bool:
        committer = self._committer
        is_stuck = committer.is_nearly_full or committer.duration.running_s > BREAK_S
        return self._is_writing() and not is_stuck

    async def look(self) -> None:
        """Let listening time pass, and publish what is due."""
        if self._looked_s is None:
            return
        self.count()
        while self._can_store and self.publish_slice():
            await self._committer.barrier()
            self.count()
        if self._can_store and self._now_ms - self._saved_ms >= self._saved_ms - self._started_ms:
            self.save()

    def count(self, skipped_ms: int = 0) -> None:
        """Advance the listening time to the present, and then by a time that a test skips."""
        now_s = self._committer.clock.monotonic()
        passed_s, self._looked_s = now_s - (self._looked_s or now_s), now_s
        if passed_s < BREAK_S and self._can_store and not self._committer.must_wait():
            self._now_ms += round(passed_s * 1000)
        else:
            self._resumed_ms = self._now_ms
        for source in self._fresh:
            if source.row:
                source.heard_ms = self._now_ms
                queue = self._queues[source.period_ms, False]
                queue[source] = None
                queue.move_to_end(source)
        self._fresh.clear()
        self._now_ms += skipped_ms

    def _left_ms(self, source: _Source) -> int:
        since_ms = min(max(source.heard_ms, self._resumed_ms), source.heard_ms + source.period_ms)
        return since_ms + source.period_ms + source.is_marked * self._recovery_ms - self._now_ms

    @property
    def next_due_in_ms(self) -> int | None:
        firsts = (next(iter(queue)) for queue in self._queues.values() if queue)
        return min(map(self._left_ms, firsts), default=None)

    def publish_slice(self) -> bool:
        """Publish some due events, directly after ``count``. Returns whether there were any."""
        untold = list(islice(self._untold, SLICE_EVENTS))
        for source in untold:
            del self._untold[source]
            self._announce(source)
        silent = list(islice(self._silent(), SLICE_EVENTS))
        for source in silent:
            del self._queues[source.period_ms, source.is_marked][source]
            self._drop(source)
            self._publish("silent", source)
        return bool(untold or silent)

    def _silent(self) -> Iterator[_Source]:
        for queue in self._queues.values():
            for source in queue:
                if self._left_ms(source) > 0:
                    break
                yield source

    def save(self) -> None:
        """Store the listening time, if a mark depends on it."""
        if self._marks and self._now_ms > self._saved_ms:
            self._saved_ms = self._now_ms
            self._committer.submit(LISTENED.put(self._now_ms), wait=Wait.UNAWAITED)
