"""Writes a fixture of ``test_unpublished_reports.py`` with the code of release 0.4.0.

The store has each kind of dropped backlog and unpublished report, as after a crash. ``record.py``
runs `python -P dropped.py KIND DATA KEYS` in the release's environment, so this script must not
import the tests.
"""

import asyncio
import os
import runpy
import signal
import sys
from pathlib import Path

from storage import api, open_store
from storage.api.reports import DROPPED_INCARNATION
from storage.encryption.keys import read_keys
from storage.engine import stale
from storage.system.clock import SystemClock
from storage.system.timeline import ClockReading

_COMPACTED = runpy.run_path(str(Path(__file__).with_name("compacted.py")))
NOW_MS = _COMPACTED["NOW_MS"]


async def newest_backlog(writer):
    """Return the consumer id and the incarnation of the backlog that was dropped last."""
    return max(one.id for one in await writer.store.consumers()), DROPPED_INCARNATION


async def backlogs(writer):
    """A reset, an UNSUBSCRIBE whose first receipt is published, No Local, and a clean start."""
    reset = await writer.connect(b"reset", b"cmd/reset/#")
    await writer.publish(b"cmd/reset/sent", b"cmd/reset/queued")
    sent = writer.head - 1
    await writer.commit(api.Advance(*reset, sent, [api.Claim(1, (api.Delivery(sent, 7, 1),))]))
    why = api.Cause("reset", 410, "max_bytes", NOW_MS)
    await writer.commit(api.Discard(*reset, NOW_MS, why, writer.head))
    await writer.publish(b"cmd/reset/later")

    left = await writer.connect(b"left", b"cmd/left/#", b"cmd/left/kept")
    await writer.publish(b"cmd/left/reported", b"cmd/left/queued", b"cmd/left/kept")
    await writer.commit(api.Unsubscribe(*left, (b"cmd/left/#",)))
    backlog = await newest_backlog(writer)
    await writer.commit(api.Detach(*backlog, NOW_MS, qos0_after=writer.head))
    await writer.commit(api.Advance(*backlog, writer.head - 2))
    await writer.publish(b"cmd/left/later")

    local = await writer.connect(b"local", b"cmd/local/#")
    await writer.commit(messages=[api.Entry(0, b"cmd/local/own", b"", 1, origin=b"local")])
    await writer.publish(b"cmd/local/kept")
    no_local = api.Subscription(b"cmd/local/#", 2, writer.head, api.NO_LOCAL)
    await writer.commit(api.Subscribe(*local, (no_local,)))

    await writer.offline_session(b"clean", b"cmd/clean/#")
    await writer.commit(messages=[api.Entry(0, b"cmd/clean/fresh", b"", 1, expires_ms=NOW_MS)])
    why = api.Cause("forgotten", 0, "clean-start", NOW_MS - 1)
    await writer.connect(b"clean", clean=True, why=why)
    await writer.publish(b"cmd/clean/meanwhile")  # the backlog has no last offset yet
    await writer.commit(api.EndStale(expired=[writer.head - 1]))


async def stale_messages(writer):
    """Superseded messages with and without a report, and an expiry that is partly unresolved."""
    await writer.offline_session(b"screen", b"cmd/screen")
    await writer.commit(messages=[api.Entry(0, b"cmd/screen", b"", 1, api.LATEST)] * 3)
    await writer.commit(api.EndStale(superseded=[writer.head - 2]))
    for name in (b"resolved", b"unresolved"):
        await writer.offline_session(name, b"cmd/all")
    await writer.commit(messages=[api.Entry(0, b"cmd/all", b"", 1, expires_ms=NOW_MS)])
    stale.DEBTS_MAX = 1
    await writer.commit(api.EndStale(expired=[writer.head]))


async def main(kind, data, keys):
    store = open_store(kind, Path(data), keyring=read_keys(file=Path(keys)) if keys else None)
    opened = await store.open(now_ms=NOW_MS, clocks=ClockReading.of(SystemClock()))
    writer = _COMPACTED["Writer"](store, opened.log.head)
    reporting = await writer.connect(b"\0reporting")
    await writer.commit(
        api.Subscribe(*reporting, (api.Subscription(b"cmd/#", 0, 0),)),
        api.Detach(*reporting, NOW_MS),
    )
    await writer.offline_session(b"backend", b"$events/dropped/#")
    for fill in (backlogs, stale_messages):
        await fill(writer)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
