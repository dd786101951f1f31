"""`top`: the history, the traffic and the backlogs, live in a terminal."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Final

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from broker_ext.admin.client import call
from broker_ext.cli.printing import history_line, loss_lines, readable
from broker_ext.cli.sessions import COLUMNS, columns

MARGIN: Final = 3
"""Lines kept free for the table's header and for lines that wrap."""
ROWS_MAX: Final = 100


def run(data: Path, *, is_once: bool, pause_s: float) -> None:
    """Show frames until Ctrl-C, or one."""
    console = Console()
    before = None
    if is_once:
        console.print(_frame(data, console, _MetricsSample(data), before))
        return
    with Live(console=console, screen=True, auto_refresh=False) as live:
        while True:
            now = _MetricsSample(data)
            live.update(_frame(data, console, now, before), refresh=True)
            before = now
            time.sleep(pause_s)


class _MetricsSample:
    """The broker's counters at one time."""

    def __init__(self, data: Path) -> None:
        found = call(data, "figures")
        self.at_s = time.monotonic()
        self.connections: int = found["connections"]
        self.counts: dict[str, Any] = found["counts"]

    def flow(self, name: str, before: _MetricsSample | None) -> str:
        """Describe a counter: its rate since an earlier sample, or its total without one."""
        if before is None:
            return f"{self.counts[name]:,} {name}"
        seconds = self.at_s - before.at_s
        count = self.counts[name] - before.counts[name]
        return f"{count / seconds:,.0f} {name} a second"


def _frame(
    data: Path, console: Console, now: _MetricsSample, before: _MetricsSample | None
) -> RenderableType:
    flow = [f"{now.connections:,} connections"]
    flow += [now.flow(name, before) for name in ("published", "delivered")]
    queues, losses = call(data, "outbox_backlog"), call(data, "losses")
    if backlog := sum(queue["backlog"] for queue in queues):
        flow.append(f"{backlog:,} queued for sinks")
    dead = sum(queue["dead"] for queue in queues)
    if dead:
        flow.append(f"{dead:,} dead letter{'' if dead == 1 else 's'}")
    lines = [history_line(call(data, "history"), losses), ", ".join(flow)]
    lines += [*loss_lines(losses, queues), ""]
    limit = min(max(console.height - len(lines) - MARGIN, 1), ROWS_MAX)
    table = Table(*COLUMNS, box=None, pad_edge=False, header_style="bold")
    for row in call(data, "sessions", limit=limit)["sessions"]:
        loses = row["kind"] == "durable" and (
            row["loses_ms"] or row["near_limit"] or not row["now"]["session_present"]
        )
        cells = [Text(readable(cell), overflow="ellipsis", no_wrap=True) for cell in columns(row)]
        table.add_row(*cells, style="red" if loses else "")
    return Group(*map(Text, lines), table)
