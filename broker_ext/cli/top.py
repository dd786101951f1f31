"""`top`: the history, the traffic and the backlogs, live in a terminal."""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.text import Text

from broker_ext.admin.client import call
from broker_ext.admin.errors import OperationRefused
from broker_ext.cli import session_views as views
from broker_ext.cli import shards as shard_views
from broker_ext.cli.advice import leave_out_commands, locate_cures
from broker_ext.cli.checks import check_lines, shown_by_losses, shown_by_problems, unhealthy_checks
from broker_ext.cli.printing import (
    history_line,
    is_failing,
    loss_lines,
    missing_line,
    missing_shards,
    queue_line,
)
from broker_ext.cli.tables import Table, wrapped
from broker_ext.cli.timers import timers_line
from broker_ext.system.terminal import keyboard

if TYPE_CHECKING:
    from broker_ext.admin.responses import ProblemReport, SessionRow
    from broker_ext.admin.shards import ShardReport

ROWS_MAX: Final = 100
PAGES_MAX: Final = 20
"""How many pages of sessions one frame requests. Each page passes up to 5,000 client ids."""
SHOWN_BY_SHARDS: Final = {"shards"}
"""The health checks whose finding the table of shards describes."""


def run(data: Path, *, is_once: bool, pause_s: float) -> None:
    """Refresh the screen until q or Ctrl-C is pressed. With ``is_once``, print a single frame."""
    console = Console()
    before = None
    if is_once:
        console.print(_frame(data, console, _MetricsSample(data), before))
        return
    with keyboard() as read_keys, Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            now = _MetricsSample(data)
            live.update(_frame(data, console, now, before), refresh=True)
            before = now
            if _quits(read_keys, pause_s):
                return


def _quits(read_keys: Callable[[float], bytes], seconds: float) -> bool:
    """Wait some seconds. Returns True as soon as q is pressed or the terminal is gone."""
    end_s = time.monotonic() + seconds
    with suppress(EOFError):
        while b"q" not in read_keys(max(end_s - time.monotonic(), 0)).lower():
            if time.monotonic() >= end_s:
                return False
    return True


class _MetricsSample:
    """The broker's counters at one time."""

    def __init__(self, data: Path) -> None:
        found = call(data, "figures")
        self.at_s = time.monotonic()
        self.connections: int = found["connections"]
        self.counts: dict[str, Any] = found["counts"]
        self.timers = timers_line(found)
        self.missing = missing_shards(found)

    def flow(self, name: str, before: _MetricsSample | None) -> str:
        """Format a counter as a rate since the sample ``before``.

        The total is shown instead if there is no earlier sample, or if different shards answered.
        """
        if before is None or before.missing != self.missing:
            return f"{self.counts[name]:,} {name}"
        seconds = self.at_s - before.at_s
        count = max(self.counts[name] - before.counts[name], 0)  # a shard may have restarted
        return f"{count / seconds:,.0f} {name} a second"


def _frame(
    data: Path, console: Console, now: _MetricsSample, before: _MetricsSample | None
) -> RenderableType:
    lines = [
        Text(line, style)
        for text, style in _summary(data, now, before)
        for line in wrapped(text, console.width, more="  ")
    ]
    lines += [Text(), *_shard_lines(data, console.width)]
    limit = min(max(console.height - len(lines) - 1, 1), ROWS_MAX)
    sessions = _first_sessions(data, limit)
    for session in sessions:
        leave_out_commands(session["problems"])
    rows = [views.cells(session) for session in sessions]
    table = Table(views.COLUMNS, rows, console.width)
    lines += [Text(line, "bold") for line in table.heading()]
    for session, cells in zip(sessions, rows, strict=True):
        style = "red" if views.is_at_risk(session) else "yellow" if session["problems"] else ""
        lines += [Text(line, style) for line in table.lines(cells, views.notes(session))]
    return Group(*lines)


def _first_sessions(data: Path, limit: int) -> list[SessionRow]:
    """Return the first rows of the session list. The ids of deleted sessions can fill pages."""
    rows: list[SessionRow] = []
    after = ""
    for _ in range(PAGES_MAX):
        page = call(data, "sessions", after=after, limit=limit - len(rows))
        rows += page["sessions"]
        if len(rows) >= limit or not (after := page["next"]):
            break
    return rows


def _shard_lines(data: Path, width: int) -> list[Text]:
    """Return the table of shards and an empty line, or nothing if the broker has no shards."""
    try:
        report: ShardReport = call(data, "shards")
    except OperationRefused:
        return []
    heads = shard_views.columns(report)
    rows = [shard_views.cells(row)[: len(heads)] for row in report["shards"]]
    table = Table(heads, rows, width)
    lines = [Text(line, "bold") for line in table.heading()]
    for row, cells in zip(report["shards"], rows, strict=True):
        style = "" if shard_views.is_well(row) and not row["pins_log"] else "red"
        lines += [Text(line, style) for line in table.lines(cells, list(shard_views.notes(row)))]
    log = report["log"]
    return [*lines, Text(shard_views.log_line(log), "red" if log["trouble"] else ""), Text()]


def _summary(
    data: Path, now: _MetricsSample, before: _MetricsSample | None
) -> Iterator[tuple[str, str]]:
    """Yield the text and the style of each line above the sessions."""
    flow = [f"{now.connections:,} connections"]
    flow += [now.flow(name, before) for name in ("published", "delivered")]
    queues, losses = call(data, "outbox_backlog"), call(data, "losses")
    listed = [queue for queue in queues if queue["kind"] == "bridge" or "handler" in queue]
    sinks = [one for one in queues if one not in listed and not one["queue"].startswith("$")]
    if backlog := sum(queue["backlog"] for queue in sinks):
        flow.append(f"{backlog:,} queued for sinks")
    dead = sum(queue["dead"] for queue in queues)
    if dead:
        flow.append(f"{dead:,} dead letter{'' if dead == 1 else 's'}")
    if now.missing:
        yield missing_line(now.missing), "red"
    problems: ProblemReport = call(data, "problems", limit=len(views.PROBLEMS))
    shown = shown_by_problems(problems) | shown_by_losses(losses, queues) | SHOWN_BY_SHARDS
    for line in check_lines(unhealthy_checks(data), shown):
        yield line, "red"
    yield history_line(call(data, "history"), losses), ""
    yield ", ".join(flow), ""
    yield views.counts_line(call(data, "session_counts")), ""
    if now.timers:
        yield now.timers, ""
    for queue in listed:
        if not is_failing(queue):  # `loss_lines` reports the others
            yield queue_line(queue), ""
    locate_cures(losses["parked"], data)
    for line in loss_lines(losses, queues):
        yield line, ""
    for line in views.problem_lines(problems):
        yield line, "yellow"
