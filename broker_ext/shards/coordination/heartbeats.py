"""Tracks which shards are running, and how far each shard has read the shared log.

Trimming, group assignment and health checks need this information, so every shard broadcasts
heartbeats. These are plain NATS messages, so an idle broker writes nothing to disk. A lost or late
heartbeat only makes the log keep records longer.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Final, Literal

import msgspec
from nats.aio.msg import Msg

from broker_ext.metrics.shards import ShardState

HEARTBEAT_S: Final = 0.5
SILENT_S: Final = 3.0
BEHIND_S: Final = 5.0
"""If a running shard lags by more than this time, all shards slow their writes."""
SAMPLES_MAX: Final = 7200
"""One hour of heartbeats. A longer lag is reported as one hour."""

Phase = Literal["lost", "starting", "up", "stalled", "stopping", "stopped"]
"""The state that a shard reports.

lost: the shard has no position in this log.
stalled: the shard is not reading the log, or the log does not accept its records.
stopped: the shard writes nothing more.
"""


class ShardHeartbeat(msgspec.Struct, frozen=True):
    """The status that a shard broadcasts.

    at: the last record that the shard has read.
    needs: the first record that the shard would need after a crash or power cut.
    load: the fraction of one CPU core that the process uses.
    history_bytes: the size of the shard's history.
    freshness: the stored position and the number of retained messages, which rank lost shards.
    needs_own: the first of the shard's own records to keep, even if the shard is given up.
    has_donor: the shard is lost, and is copying the position of another shard.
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
    """Keeps the last heartbeat of every shard, including this shard.

    count: the number of shards.
    given_up: the shards that are given up (``giving_up``).
    last: the highest record number that is known to exist.
    needs_own: for each shard, the highest ``ShardHeartbeat.needs_own`` so far.
    """

    def __init__(self, count: int) -> None:
        self.given_up: frozenset[int] = frozenset()
        self.last = 0
        self.count = count
        self.needs_own = [0] * count
        self._loop = asyncio.get_running_loop()
        self._heard: dict[int, tuple[ShardHeartbeat, float]] = {}
        self._ends: deque[tuple[int, float]] = deque(maxlen=SAMPLES_MAX)
        """Samples of the log's last record number, each with the time when it was first seen."""
        self._listening_since_s = self._own_s = self._loop.time()
        self._woke_s = 0.0
        self._pins: dict[int, tuple[int, float]] = {}
        """For each shard, the first record that it needs, and since when it has lagged there."""

    async def heard(self, message: Msg) -> None:
        """Decode and record a heartbeat from NATS."""
        try:
            heartbeat = _decode(message.data)
        except msgspec.DecodeError:  # shards send an empty message to test their permission
            return
        if 0 <= heartbeat.shard < self.count:
            self.note(heartbeat)

    def note(self, heartbeat: ShardHeartbeat) -> None:
        """Record a heartbeat."""
        self._heard[heartbeat.shard] = heartbeat, self._loop.time()
        self.last = max(self.last, heartbeat.at)
        self.needs_own[heartbeat.shard] = max(self.needs_own[heartbeat.shard], heartbeat.needs_own)

    def note_own(self, heartbeat: ShardHeartbeat, known: int, *, hears: bool) -> None:
        """Record this shard's heartbeat, and sample the progress of all shards.

        known: the highest record number that this shard knows to exist.
        hears: this shard is connected to NATS.
        """
        now_s = self._loop.time()
        self._woke_s = self.woke_s
        # The silence of other shards does not count while this shard is paused or disconnected.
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
        """Return how long a lagging shard has been seen to prevent trimming without progress."""
        now_s = self._loop.time()
        _, since_s = self._pins.get(shard, (0, now_s))
        return now_s - max(since_s, self._listening_since_s, self.woke_s)

    def at(self, shard: int) -> int:
        """Return the last record that a shard has reported reading, or 0."""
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
        """When this process last resumed after a pause that may have made it seem down."""
        now_s = self._loop.time()
        return now_s if now_s - self._own_s > SILENT_S / 2 else self._woke_s

    def phase(self, shard: int) -> Phase | None:
        """Return a shard's phase, or None without a recent heartbeat."""
        heartbeat, heard_s = self._heard.get(shard, (None, 0.0))
        is_recent = heartbeat is not None and self._loop.time() - heard_s <= SILENT_S
        return heartbeat.phase if heartbeat is not None and is_recent else None

    def is_down(self, shard: int) -> bool:
        """Return whether a shard has stopped, or was silent while this shard was listening."""
        phase = self.phase(shard)
        has_listened = self._loop.time() - self._listening_since_s > SILENT_S
        return phase == "stopped" or (phase is None and has_listened)

    def is_sick(self, shard: int) -> bool:
        """Return whether a shard does not read the log, so that it may be given up."""
        # A shard that refuses to start still sends a "lost" heartbeat at each attempt.
        if self.is_down(shard) or self.phase(shard) == "lost":
            return True
        # A full log stalls all shards, but only the faulty shard prevents trimming.
        return self.phase(shard) == "stalled" and self.state(shard).pins_log

    def is_left_behind(self, shard: int) -> bool:
        """Return whether nothing waits for a shard: it is given up, and does not read the log."""
        if shard not in self.given_up:
            return False
        if self.phase(shard) == "lost":  # the shard may retry forever, e.g. without a key
            return not self._heard[shard][0].has_donor
        return self.is_down(shard) or self.phase(shard) == "stalled"

    def history_bytes(self, shards: Iterable[int]) -> int:
        """Return the total size of these shards' histories, as last reported."""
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
        """Return the record number from which the records written by ``shard`` must be kept."""
        return min(self.needed_from, self.needs_own[shard])

    def _age_s(self, at: int) -> float:
        """Return the age of the record that follows record ``at``."""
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
        # A shard always needs the record at its position, so only a lasting lag counts.
        pins_log = needs <= self.last and self._age_s(needs) > BEHIND_S
        lag_s = round(self._age_s(heartbeat.at), 1)
        if phase is None or phase in {"stopping", "stopped"}:
            down = ShardState(shard, "down", 0, 0.0, lag, lag_s, pins_log)
            return down._replace(state="given-up") if shard in self.given_up else down
        up = ShardState(shard, "up", heartbeat.connections, heartbeat.load, lag, lag_s, pins_log)
        if phase == "up":
            return up
        return up._replace(state="stalled" if phase == "stalled" else "starting")
