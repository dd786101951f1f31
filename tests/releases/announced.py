"""Writes the fixture of ``test_queued_qos0_and_receipts.py`` with the code of release 0.4.0.

The store looks as if its broker was killed while sending queued QoS 0 messages, and before
publishing its receipts. ``record.py`` runs `python -P announced.py KIND DATA KEYS` in the release's
environment, so this script must not import the tests.
"""

import asyncio
import os
import runpy
import signal
import sys
from pathlib import Path

from storage import api, open_store
from storage.encryption.keys import read_keys

_COMPACTED = runpy.run_path(str(Path(__file__).with_name("compacted.py")))
NOW_MS = _COMPACTED["NOW_MS"]


async def qos0(writer):
    """Sessions that have been sent none, some or all of three messages above their cursors."""
    await writer.offline_session(b"offline", b"t")
    names = b"waiting", b"amid", b"live", b"lagging", b"left"
    _, amid, live, lagging, left = [
        await writer.connect(name, b"t", announces_qos0=True) for name in names
    ]
    await writer.commit(messages=[api.Entry(0, b"t", b"%d" % n, 0) for n in (1, 2, 3)])
    await writer.commit(
        api.Advance(*amid, qos0_through=writer.head - 2),
        api.Advance(*amid),
        api.Advance(*live, qos0_through=(1 << 63) - 1),
        api.PassQos0(*lagging),
        api.Detach(*left, NOW_MS, qos0_after=writer.head - 1),
    )


async def reports(writer):
    """A reset that its client does not know of, and an expired command that stays stored."""
    reporting = await writer.connect(b"\0reporting")
    await writer.commit(
        api.Subscribe(*reporting, (api.Subscription(b"cmd/#", 0, 0),)),
        api.Detach(*reporting, NOW_MS),
    )
    await writer.offline_session(b"backend", b"$events/#")
    await writer.offline_session(b"late", b"cmd/late")
    await writer.commit(messages=[api.Entry(0, b"cmd/late", b"open", 1, expires_ms=NOW_MS)])
    await writer.commit(api.EndStale([writer.head]))
    gone = await writer.connect(b"gone", b"cmd/gone")
    await writer.publish(b"cmd/gone")
    await writer.commit(api.Discard(*gone, NOW_MS, api.Cause("reset", 410, "max_bytes", NOW_MS)))


async def no_local(writer):
    """A filter has lost a message of another publisher, and then one of its subscriber."""
    await writer.offline_session(b"talker", b"chat/#", subscription={"options": api.NO_LOCAL})
    origins = b"other", b"talker"
    await writer.offline_session(b"listener", b"chat/#")
    await writer.commit(messages=[api.Entry(0, b"chat/" + who, b"", 1, 0, who) for who in origins])
    await writer.commit(api.Erase([writer.head - 1, writer.head], is_marked=True))
    await writer.offline_session(b"switched", b"quiet", subscription={"own_after": writer.head})


async def main(kind, data, keys):
    store = open_store(kind, Path(data), keyring=read_keys(file=Path(keys)) if keys else None)
    writer = _COMPACTED["Writer"](store, (await store.open(now_ms=NOW_MS)).log.head)
    for fill in (no_local, reports, qos0):
        await fill(writer)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
