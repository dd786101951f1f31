"""Writes a fixture of ``test_unpublished_reports.py`` with the code of release 0.3.0.

The store looks as if its broker was killed before publishing its events and receipts. ``record.py``
runs `python -P reported.py KIND DATA KEYS` in the release's environment, so this script must not
import the tests.
"""

import asyncio
import os
import runpy
import signal
import sys
from pathlib import Path

import msgspec

from storage import api, open_store
from storage.encryption.keys import read_keys
from storage.system.clock import SystemClock
from storage.system.timeline import ClockReading

_COMPACTED = runpy.run_path(str(Path(__file__).with_name("compacted.py")))
NOW_MS = _COMPACTED["NOW_MS"]


async def reports(writer):
    """A deleted session with its backlog, an expired command, and an open connection."""
    reporting = await writer.connect(b"\0reporting")
    await writer.commit(
        api.Subscribe(*reporting, (api.Subscription(b"cmd/#", 0, 0),)),
        api.Detach(*reporting, NOW_MS),
    )
    await writer.offline_session(b"backend", b"$events/#")
    await writer.offline_session(b"late", b"cmd/late")
    await writer.commit(messages=[api.Entry(0, b"cmd/late", b"open", 1, expires_ms=NOW_MS)])
    await writer.commit(api.Prune(0, NOW_MS + 1, 1000, now_ms=NOW_MS))
    gone = await writer.connect(b"gone", b"cmd/gone")
    await writer.publish(b"cmd/gone")
    await writer.commit(api.Discard(*gone, NOW_MS, api.Cause("reset", 410, "max_bytes", NOW_MS)))
    row = api.Entry(0, b"$", msgspec.msgpack.encode({b"12345678": b"busy"}), 0)
    key = b"\0online\0" + (1).to_bytes(8)
    await writer.commit(api.StoreWill(api.Will(b"\0online\0", key, b"", row)))


async def layouts(writer):
    """The fields that format 14 has added."""
    await writer.offline_session(b"screen", b"dash/#")
    await writer.commit(
        messages=[api.Entry(0, b"dash/a", payload, 1, api.LATEST) for payload in (b"old", b"new")]
    )
    await writer.offline_session(b"lowered", b"dash/a", subscription={"downgraded_at": writer.head})
    untold = await writer.connect(b"untold", b"quiet", clean=True, reset=True)
    await writer.commit(api.Detach(*untold, NOW_MS))
    busy = await writer.connect(b"busy", b"work")
    await writer.publish(b"work")
    claim = api.Claim(1, (api.Delivery(writer.head, 7, 1),))
    await writer.commit(api.Advance(*busy, writer.head, [claim], unsent_after=writer.head - 1))


async def main(kind, data, keys):
    store = open_store(kind, Path(data), keyring=read_keys(file=Path(keys)) if keys else None)
    opened = await store.open(now_ms=NOW_MS, clocks=ClockReading.of(SystemClock()))
    writer = _COMPACTED["Writer"](store, opened.log.head)
    for fill in (reports, layouts):
        await fill(writer)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
