"""What the benchmark measures: the life of a deployment, with the manual's commands."""

import shlex
import time
from collections.abc import Callable
from enum import IntEnum
from typing import Final, NamedTuple
from urllib.request import Request, urlopen

from interop.bench.processes import Failed
from interop.bench.week.deployment import Deployment
from interop.bench.week.devices import Devices

WATCH_S: Final = 5.0


class Extent(IntEnum):
    """Which steps run. Each extent includes the smaller extents."""

    MAIN = 1
    ONLINE = 2
    """Every command for a running broker, except the checked backup."""
    ALL = 3
    """Also the commands that take minutes, or need a stopped broker."""


class BenchStep(NamedTuple):
    """One row of the results."""

    name: str
    run: Callable[[Deployment, Devices], object]
    extent: Extent = Extent.MAIN


def _command(line: str, extent: Extent = Extent.ONLINE, *, prints: str = "") -> BenchStep:
    """Return the step for a command, which has to succeed or, if given, to print ``prints``."""

    def run(deployment: Deployment, _: Devices) -> None:
        result = deployment.run(*shlex.split(line))
        output = result.stdout + result.stderr
        if prints not in output or (result.returncode and not prints):
            raise Failed(f"{line}: {output}")

    return BenchStep(f"`{line}`", run, extent)


def _dashboard(deployment: Deployment, _: Devices) -> None:
    """Scrape the metrics, load the page, and follow its stream of updates."""
    headers = {"Authorization": f"Bearer {(deployment.data / 'admin.token').read_text().strip()}"}
    for path in ("metrics", "health/ready", "", "updates"):
        request = Request(f"http://127.0.0.1:{deployment.admin_port}/{path}", headers=headers)
        with urlopen(request, timeout=30) as response:  # noqa: S310 - the benchmark's broker
            ends_s = time.monotonic() + WATCH_S
            while time.monotonic() < ends_s and response.readline():
                pass


def _stop(deployment: Deployment, devices: Devices) -> None:
    devices.stop()
    deployment.stop()


START: Final = (
    BenchStep("start", lambda deployment, _: deployment.start()),
    BenchStep("1,000 devices connect", lambda _, devices: devices.start()),
)
STOP: Final = BenchStep("stop", _stop)


def all_steps(kind: str) -> list[BenchStep]:
    """Return the steps in order, for a kind of store."""
    other_kind = "lmdb" if kind == "sqlite" else "sqlite"
    return [
        *START,
        _command("problems", Extent.MAIN),
        _command("replay readings --since 5m", Extent.MAIN),
        _command("replay alarms --since 5m", Extent.MAIN),
        _command("trace cmd/sleeper", Extent.MAIN, prints="1 queued"),
        BenchStep(f"live traffic, {WATCH_S:.0f} s", lambda *_: time.sleep(WATCH_S)),
        BenchStep(f"dashboard, {WATCH_S:.0f} s", _dashboard),
        *map(_command, ("health", "top --once", "events", "history", "figures", "groups")),
        *map(_command, ("sessions", "sessions d12", "session sleeper", "retained", "reload")),
        _command("session '$inline/alarms'"),
        BenchStep("a device returns after a week", lambda _, devices: devices.wake_sleeper()),
        _command("trace sensors/d007"),
        _command("trace sensors/d007 --at 2h"),
        _command("trace sensors/none", prints="no message of"),
        _command("publish sensors/d007/alarm invalid --retain"),
        _command("retained sensors/d007/alarm --delete"),
        *map(_command, ("outbox backlog", "outbox dead-letters", "outbox show 1", "outbox audit")),
        _command("outbox reissue --all '$inline/alarms'"),
        _command("outbox purge --dead 0s"),
        _command("kick '$inline/alarms'"),
        _command("assign sleeper --to d007"),
        _command("forget --older-than 90d", prints="0 sessions deleted"),
        _command("forget sleeper"),
        _command("replay readings --since 2h"),
        _command("backup unchecked --no-check", Extent.MAIN),
        _command("backup checked", Extent.ALL),
        STOP,
        _command("check", Extent.ALL),
        _command("upgrade", Extent.ALL),
        _command("new-generation", Extent.ALL),
        _command("restore unchecked --force", Extent.ALL),
        _command("split --shards 2 shards", Extent.ALL),
        _command(f"migrate --from {kind} --to {other_kind}", Extent.ALL),
    ]
