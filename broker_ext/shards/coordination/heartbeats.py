"""What the shards know of each other. Heartbeats are plain messages of NATS, so an idle broker
writes nothing. They may be lost or late: a shard that is not heard only keeps the log longer."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, Literal, TypeAlias

import msgspec
from nats.aio.msg import Msg

from broker_ext.metrics.shards import ShardState

HEARTBEAT_S: Final = 0.5
SILENT_S: Final = 3.0
BEHIND_S: Final = 5.0
"""A running shard that lags by more slows all writers."""
SAMPLES_MAX: Final = 7200
"""An hour of heartbeats. A longer lag is reported as this long."""

Phase: TypeAlias = Literal["lost", "starting", "up", "stalled", "stopping", "stopped"]
"""lost: the shard has no position in this log. stalled: it does not read the log, or the log does
not take its records. stopped: it writes nothing more."""


class ShardHeartbeat(msgspec.Struct, frozen=True):
    """What a shard says of itself.

    at: the last record that it has read.
    needs: the first record that has to stay for it, whatever happens to its machine.
    load: see ``ShardState``.
    history_bytes: the size of its history.
    freshness: while it is lost, its stored position and the number of its retained messages.
    needs_own: the first of its own records that has to stay even if it is given up.
    has_donor: it is lost, and another shard is giving it a position.
    """

    shard: int
    phase: Phase
    at: int
    needs: int
    connections: int
    load: float
    history_bytes: int = 0
    freshness: tuple[int, int] = (0, 0)
    needs_own: int = 0
    has_donor: bool = False


_decode: Final = msgspec.msgpack.Decoder(ShardHeartbeat).decode


class ShardWatch:
    """The last heartbeat of each shard, this one's too.

    count: how many shards there are.
    given_up: the shards that are given up (``giving_up``).
    last: the highest number of a record that any shard is known to have read.
    needs_own: for each shard the highest ``ShardHeartbeat.needs_own`` so far.
    """

    def __init__(self, count: int) -> None:
        self.given_up: frozenset[int] = frozenset()
        self.last = 0
        self.count = count
        self.needs_own = [0] * count
        self._loop = asyncio.get_running_loop()
        self._heard: dict[int, tuple[ShardHeartbeat, float]] = {}
        self._ends: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        """The end of the log, and when it was first seen."""
        self._listening_since_s = self._own_s = self._loop.time()
        self._woke_s = 0.0
        self._pins: dict[int, tuple[int, float]] = {}
        """Shard -> the first record that it needs, and since when that is not the last one."""

    async def heard(self, message: Msg) -> None:
        """Take a heartbeat from NATS."""
        try:
            heartbeat = _decode(message.data)
        except msgspec.DecodeError:  # an empty one only tries the permission
            return
        if 0 <= heartbeat.shard < self.count:
            self.note(heartbeat)

    def note(self, heartbeat: ShardHeartbeat) -> None:
        """Take a heartbeat."""
        self._heard[heartbeat.shard] = heartbeat, self._loop.time()
        self.last = max(self.last, heartbeat.at)
        self.needs_own[heartbeat.shard] = max(self.needs_own[heartbeat.shard], heartbeat.needs_own)

    def note_own(self, heartbeat: ShardHeartbeat, known: int, *, hears: bool) -> None:
        """Take this shard's heartbeat.

        known: the highest number of a record that it knows of.
        hears: it is connected to NATS.
        """
        now_s = self._loop.time()
        self._woke_s = self.woke_s
        # others were not silent: we were deaf
        self._listening_since_s = max(self._listening_since_s, self._woke_s) if hears else now_s
        self._own_s = now_s
        self.note(heartbeat)
        self.last = max(self.last, known)
        if not self._ends or self._ends[-1][0] < self.last:
            self._ends.append((self.last, now_s))
        for shard in range(self.count):
            needs = self._heard[shard][0].needs if shard in self._heard else 0
            # a shard that starts needs all records (0), until it has stored its position again
            is_pinned = shard in self._pins and needs in {0, self._pins[shard][0]}
            if not is_pinned or needs >= self.last:
                self._pins[shard] = needs, now_s

    def pinned_s(self, shard: int) -> float:
        """Return for how long a shard has been heard to release no record, although it could."""
        now_s = self._loop.time()
        _, since_s = self._pins.get(shard, (0, now_s))
        return now_s - max(since_s, self._listening_since_s, self.woke_s)

    def at(self, shard: int) -> int:
        """Return the last record that a shard was heard to have read, or 0."""
        return self._heard[shard][0].at if shard in self._heard else 0

    def fresher_than(self, own: int, freshness: tuple[int, int]) -> list[int]:
        """Return the lost shards that have newer retained messages. The lower number wins a tie."""
        return [
            shard
            for shard, (one, _) in self._heard.items()
            if self.phase(shard) == "lost" and (one.freshness, -shard) > (freshness, -own)
        ]

    @property
    def woke_s(self) -> float:
        """When this process last went on after so long a pause that it may have seemed down."""
        now_s = self._loop.time()
        return now_s if now_s - self._own_s > SILENT_S / 2 else self._woke_s

    def phase(self, shard: int) -> Phase | None:
        """Return what a shard does, None = it is not heard."""
        heartbeat, heard_s = self._heard.get(shard, (None, 0.0))
        is_recent = heartbeat is not None and self._loop.time() - heard_s <= SILENT_S
        return heartbeat.phase if heartbeat is not None and is_recent else None

    def is_down(self, shard: int) -> bool:
        """Return whether a shard has stopped, or was silent while this one listened."""
        phase = self.phase(shard)
        has_listened = self._loop.time() - self._listening_since_s > SILENT_S
        return phase == "stopped" or (phase is None and has_listened)

    def is_sick(self, shard: int) -> bool:
        """Return whether a shard does not read the log, so that it may be given up."""
        # one that refuses to start is heard at each attempt
        if self.is_down(shard) or self.phase(shard) == "lost":
            return True
        # on a full log all shards are stalled, but only a sick one pins it
        return self.phase(shard) == "stalled" and self.state(shard).pins_log

    def is_left_behind(self, shard: int) -> bool:
        """Return whether nothing waits for a shard: it is given up, and does not read the log."""
        if shard not in self.given_up:
            return False
        if self.phase(shard) == "lost":  # it may try for ever, for example without a key
            return not self._heard[shard][0].has_donor
        return self.is_down(shard) or self.phase(shard) == "stalled"

    def history_bytes(self, shards: Iterable[int]) -> int:
        """Return the size that the histories of some shards had when they were last heard."""
        return sum(self._heard[shard][0].history_bytes for shard in shards if shard in self._heard)

    def needs(self, shard: int) -> int:
        """Return the first record that is kept for a shard."""
        if self.is_left_behind(shard):
            return self.last + 1
        return self._heard[shard][0].needs if shard in self._heard else 0

    @property
    def needed_from(self) -> int:
        """The first record that some shard may still need."""
        return min(map(self.needs, range(self.count)))

    def kept_from(self, shard: int) -> int:
        """Return the first of the records that a shard has written that may still be needed."""
        return min(self.needed_from, self.needs_own[shard])

    def _age_s(self, at: int) -> float:
        """Return for how long the record after this one has been there."""
        since_s = now_s = self._loop.time()
        for end, seen_s in reversed(self._ends):
            if end <= at:
                break
            since_s = seen_s
        return now_s - since_s

    @property
    def has_laggard(self) -> bool:
        """Whether a running shard is far behind."""
        running = (one for n, (one, _) in self._heard.items() if self.phase(n) == "up")
        return any(self._age_s(heartbeat.at) > BEHIND_S for heartbeat in running)

    def state(self, shard: int) -> ShardState:
        """Return a shard as operators see it."""
        heartbeat, _ = self._heard.get(shard, (ShardHeartbeat(shard, "lost", 0, 0, 0, 0.0), 0.0))
        phase = self.phase(shard)
        needs, lag = self.needs(shard), self.last - heartbeat.at
        # a shard always needs the record that it is at
        pins_log = needs <= self.last and self._age_s(needs) > BEHIND_S
        lag_s = round(self._age_s(heartbeat.at), 1)
        if phase is None or phase in {"stopping", "stopped"}:
            down = ShardState(shard, "down", 0, 0.0, lag, lag_s, pins_log)
            return down._replace(state="given-up") if shard in self.given_up else down
        up = ShardState(shard, "up", heartbeat.connections, heartbeat.load, lag, lag_s, pins_log)
        if phase == "up":
            return up
        return up._replace(state="stalled" if phase == "stalled" else "starting")
