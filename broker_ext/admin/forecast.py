"""Finds the subscribers that are about to lose messages, and the limits that they approach.

The forecast uses the last count of all backlogs. A slow count is repeated less often, so the
forecast includes the time of the count.
"""

import heapq
from bisect import bisect_right
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from operator import attrgetter, itemgetter
from typing import Final, NamedTuple

from broker_ext.admin.names import group_names
from broker_ext.broker import Broker
from broker_ext.config.settings import Settings
from broker_ext.retention.history_limit import NAMES_BYTES
from broker_ext.retention.urgent_sessions import DAY_MS, NEAR, URGENT_MAX, BacklogSize
from storage.api import LogState, LossKind, is_client_or_handler
from storage.api.errors import RecordDamaged

FORECAST_MS_MAX: Final = 365 * DAY_MS
"""The growth of one hour says nothing about a later time."""


class Usage(NamedTuple):
    """How much of a limit is used.

    limit: The name of the limit's option.
    used: The amount that counts against the limit.
    maximum: The value of the limit; 0 means no limit.
    """

    limit: str
    used: int
    maximum: int

    @property
    def share(self) -> float:
        return self.used / self.maximum if self.maximum else 0.0


def _tightest(*usages: Usage) -> Usage:
    return max(usages, key=lambda usage: usage.share)


def session_usage(settings: Settings, backlog: BacklogSize) -> Usage:
    """Return the usage of the per-session limit that a backlog is closest to."""
    return _tightest(
        Usage("max_held_messages", backlog.messages, settings.max_held_messages),
        Usage("max_held_bytes", backlog.bytes, settings.max_held_bytes),
    )


def history_usage(broker: Broker, log: LogState) -> Usage:
    """Return the usage of the limit that the history is closest to."""
    return _tightest(
        Usage("max_bytes", log.bytes, broker.retention.compaction.bytes_max),
        Usage("max_messages", log.messages, broker.settings.max_messages or 0),
    )


class Forecast(NamedTuple):
    """The subscribers that are about to lose messages, by their id in the store, most urgent first.

    backlogs: The backlog of the most urgent sessions and groups at ``counted_ms``, and the
        commands that wait for them now.
    counted_ms: When the backlogs were counted.
    largest: The session or group with the largest backlog, or b"" if none has one.
    deadlines: When each subscriber will lose messages, if that is within a day.
    near_limit: The subscribers that a little more traffic would take beyond a limit.
    """

    backlogs: dict[bytes, BacklogSize]
    counted_ms: int
    largest: bytes
    deadlines: dict[bytes, int]
    near_limit: dict[bytes, Usage]


async def forecast(broker: Broker) -> Forecast:
    """Find the sessions that are about to lose messages."""
    backlogs = await broker.retention.urgent() | broker.retention.urgency.groups
    counted_ms = broker.retention.urgency.counted_ms
    for loss in takewhile(lambda loss: loss.at_ms > counted_ms, reversed(broker.losses.recent)):
        if loss.kind != LossKind.DROPPED:  # the backlog was lost after it was counted
            backlogs.pop(loss.client_id, None)
    usage = {
        name: session_usage(broker.settings, backlog)
        for name, backlog in backlogs.items()
        if is_client_or_handler(name)  # a shared subscription has only the limits of the history
    }
    times = [(name, backlog.loses_ms) for name, backlog in backlogs.items()]
    times += broker.losses.denied.items()
    tomorrow_ms = broker.clock.now_ms() + DAY_MS
    log = await broker.store.log()
    is_filling = 0 < _full_ms(broker, log, log) < tomorrow_ms
    if is_filling or history_usage(broker, log).share >= NEAR:
        consumers = backlogs | await _other_backlogs(broker)
        owed = _owed_part(broker, log, consumers.values())
        total = history_usage(broker, owed)
        amount = attrgetter(total.limit.removeprefix("max_"))
        if first := max(consumers, key=lambda name: amount(consumers[name]), default=b""):
            times.append((first, _full_ms(broker, log, owed)))
            usage[first] = _tightest(usage.get(first, total), total)
    deadlines: dict[bytes, int] = {}
    for name, at_ms in sorted(times, key=itemgetter(1)):
        if 0 < at_ms < tomorrow_ms:
            deadlines.setdefault(name, at_ms)
    fullest = sorted(usage.items(), key=lambda item: -item[1].share)
    near_limit = {name: used for name, used in fullest if used.share >= NEAR}
    backlogs = _with_commands(broker, backlogs)  # last, as no limit above counts unsent commands
    largest = max(backlogs, key=lambda name: backlogs[name].bytes, default=b"")
    return Forecast(backlogs, counted_ms, largest, deadlines, near_limit)


def _with_commands(broker: Broker, backlogs: dict[bytes, BacklogSize]) -> dict[bytes, BacklogSize]:
    """Add the due, unsent commands of these sessions, and of the devices that have the most."""
    queues, now_ms = broker.commands.devices.queues, broker.clock.now_ms()
    due_ms = attrgetter("due_ms")

    def due(device: bytes) -> int:
        return bisect_right(queues[device].commands, now_ms, key=due_ms)

    total = dict(backlogs)
    for device in [*heapq.nlargest(URGENT_MAX, queues, key=due), *backlogs.keys() & queues.keys()]:
        if commands := due(device):
            messages, size, loses_ms = backlogs.get(device, BacklogSize(0, 0))
            size += queues[device].size * commands // len(queues[device].commands)  # on average
            total[device] = BacklogSize(messages + commands, size, loses_ms)
    return total


async def _other_backlogs(broker: Broker) -> dict[bytes, BacklogSize]:
    """Count the backlog of each sink, bridge and group that has queued messages."""
    sinks = [sink.client_id for sink in broker.sinks.sinks]
    bridges = [options.session_id for options in broker.settings.bridges]
    backlogs = {}
    for name in [*sinks, *bridges, *group_names(broker)]:
        with suppress(RecordDamaged):  # the command `check` reports the damage
            backlog = await broker.store.backlog(name, broker.clock.now_ms())
            if backlog.messages:
                backlogs[name] = BacklogSize(backlog.messages, backlog.bytes)
    return backlogs


def _owed_part(broker: Broker, log: LogState, backlogs: Iterable[BacklogSize]) -> LogState:
    """Estimate the size of the history without the messages that only ``retain_for`` keeps.

    A limit deletes those messages first, so they put no backlog at risk. A message that several
    consumers are owed counts several times, so the estimate can be too high.
    """
    if not (broker.settings.retain_for_s and log.messages):
        return log
    sizes = [*backlogs, broker.retention.urgency.uncounted]
    messages, payloads = sum(one.messages for one in sizes), sum(one.bytes for one in sizes)
    # A backlog's size omits topics and headers. Assume average messages, within what is possible.
    average = log.bytes * messages // log.messages
    size = min(max(average, payloads), payloads + NAMES_BYTES * messages)
    return replace(log, messages=min(messages, log.messages), bytes=min(size, log.bytes))


async def owed_usage(broker: Broker) -> Usage:
    """Return the limit of the history that all backlogs together are closest to."""
    backlogs = await broker.retention.urgent() | await _other_backlogs(broker)
    return history_usage(broker, _owed_part(broker, await broker.store.log(), backlogs.values()))


async def history_full_ms(broker: Broker, log: LogState) -> int:
    """Estimate when the whole history will reach ``max_bytes``. Returns 0 for never.

    The messages that only ``retain_for`` keeps stop piling up when the oldest are deleted. From
    then on, growth means a higher rate than before, and ends within another ``retain_for``.
    """
    full_ms, retain_ms = _full_ms(broker, log, log), broker.settings.retain_for_s * 1000
    if not (full_ms and retain_ms):
        return full_ms
    owed = _owed_part(broker, log, broker.retention.urgency.last_counted)
    if owed.bytes > log.bytes / 2:  # the growth comes from backlogs, which stay
        return full_ms
    now_ms = broker.clock.now_ms()
    growth_ends_ms = await broker.store.stored_ms(log.floor + 1) + retain_ms
    if growth_ends_ms <= now_ms:
        growth_ends_ms = now_ms + retain_ms
    return full_ms if full_ms < growth_ends_ms else 0


def _full_ms(broker: Broker, log: LogState, part: LogState) -> int:
    """Estimate when a part of the history will reach ``max_bytes``. Returns 0 for never.

    The estimate uses the last hour's growth, scaled by the part's current share of the history.
    """
    growth = broker.hour.growth * (part.bytes / max(log.bytes, 1))
    if not broker.bytes_max or growth <= 0:
        return 0
    room = max(broker.retention.compaction.bytes_max - part.bytes, 0)
    left_ms = room / growth * 1000
    return broker.clock.now_ms() + int(left_ms) if left_ms <= FORECAST_MS_MAX else 0
