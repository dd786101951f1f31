"""Writes the fixture of ``test_compacted.py`` with the code of release 0.2.0.

The script creates the states that compaction and limits leave behind, and then kills itself.
``record.py`` runs `python -P compacted.py KIND DATA KEYS` in the release's environment, so this
script must not import the tests.
"""

import asyncio
import os
import pkgutil
import signal
import sys
from pathlib import Path

from storage import api, open_store

NOW_MS = 1 << 41
DEVICES = 6
LARGE = bytes(range(256)) * 8


class Writer:
    def __init__(self, store, head):
        self.store, self.head = store, head

    async def commit(self, *ops, messages=()):
        """Returns the outcome of the last operation."""
        entries = [one._replace(offset=self.head + n) for n, one in enumerate(messages, start=1)]
        self.head += len(entries)
        done = asyncio.get_running_loop().create_future()
        self.store.submit(api.Batch(entries, list(ops), NOW_MS), done.set_result)
        outcomes = await done
        assert not any(isinstance(one, BaseException) for one in outcomes), outcomes
        return outcomes[-1] if outcomes else None

    async def publish(self, *topics):
        """The payload of a message is its offset."""
        numbered = enumerate(topics, start=self.head + 1)
        await self.commit(messages=[api.Entry(0, topic, b"%d" % n, 1) for n, topic in numbered])

    async def connect(self, name, *filters, subscription=None, **options):
        """Returns the consumer id and the incarnation."""
        incarnation = os.urandom(16)
        acquired = await self.commit(api.Acquire(name, incarnation, b"", NOW_MS, **options))
        owner = acquired.snapshot.consumer.id, incarnation
        subs = [api.Subscription(one, 2, self.head, **subscription or {}) for one in filters]
        if subs:
            await self.commit(api.Subscribe(*owner, tuple(subs)))
        return owner

    async def offline_session(self, name, *filters, **options):
        await self.commit(api.Detach(*await self.connect(name, *filters, **options), NOW_MS))


async def backlogs(writer):
    """Leave sparse blocks, gaps and watermarks. The coarse watermark is above intact sessions."""
    for number in range(DEVICES):
        await writer.offline_session(b"device-%d" % number, b"devices/%d" % number)
    await writer.offline_session(b"loser", b"erased")
    for turn in range(20):
        await writer.publish(b"noise/a", b"devices/%d" % (turn % DEVICES), b"noise/%d" % turn)
        await writer.publish(*[b"noise/b"] * 40)
    await writer.publish(b"erased")
    await writer.commit(api.Erase([writer.head], is_marked=True))
    await writer.publish(*[b"noise/%d" % number for number in range(8)])
    while (await writer.commit(api.Prune(0, NOW_MS + 1, 1000, marks_max=5))).more:
        pass


async def lost_backlogs(writer):
    """Alternately delete and reset sessions with a backlog. A reset leaves a notice."""
    for number, kind in enumerate(("forgotten", "reset", "forgotten", "reset")):
        owner = await writer.connect(b"gone-%d" % number, b"gone")
        await writer.publish(b"gone")
        why = api.Cause(kind, 410 if kind == "reset" else 0, "history-pruned", NOW_MS + number)
        await writer.commit(api.Discard(*owner, NOW_MS if kind == "reset" else 0, why))


async def online(writer):
    """Consumers whose progress is in the journal alone."""
    denied = {"denied_ms": NOW_MS, "subscribed_at": 3}
    await writer.offline_session(
        b"denied", b"secret", subscription=denied, login=b"carol", expiry_s=10**9
    )
    await writer.connect(b"told", b"quiet", clean=True, reset=True)
    unsubscribed = await writer.connect(b"told-by-publishing", clean=True, reset=True)
    await writer.commit(api.Advance(*unsubscribed, received=[5]))

    busy = await writer.connect(b"busy", b"jobs")
    await writer.commit(api.Advance(*busy, received=[7, 8]))
    for number in (1, 2, 3):
        await writer.publish(b"jobs")
        claim = api.Claim(number, (api.Delivery(writer.head, 10 + number, 1),))
        await writer.commit(api.Advance(*busy, writer.head, [claim], next_packet_id=11 + number))
        if number == 1:  # its rows are current now, and outdated by what follows
            await writer.commit(api.Detach(*busy, NOW_MS))
            busy = await writer.connect(b"busy")
    await writer.commit(api.Advance(*busy, settled=[1, 3], released=[7], received=[9]))
    await writer.publish(b"jobs")

    firmware = api.Entry(1000, b"large", LARGE, 1, api.RETAINED)
    claim = api.Claim(1, (api.Delivery(1, 1, 1, api.SENT | api.HELD),))
    updating = await writer.connect(b"updating-large")
    await writer.commit(
        api.Retain(firmware),
        api.Advance(*updating, claims=[claim], held=[(1, firmware)]),
        api.Retain(firmware._replace(offset=1001, payload=b"newer")),
    )
    last_words = api.Entry(0, b"status/busy", b"gone", 1, api.AUTHORIZED)
    await writer.commit(api.StoreWill(api.Will(b"busy", busy[1], b"", last_words)))


async def main(kind, data, keys):
    read_keys = pkgutil.resolve_name("storage.sealing.keys:read_keys")
    store = open_store(kind, Path(data), keyring=read_keys(file=Path(keys)) if keys else None)
    writer = Writer(store, (await store.open(now_ms=NOW_MS)).log.head)
    for fill in (backlogs, lost_backlogs, online):
        await fill(writer)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
