"""``python -m interop.bench webhook``: webhook deliveries per second, to a real HTTP receiver.

The broker and the sink run in this process, and the receiver in another. The time runs from the
first publish to the commit that settles the last message. Messages go directly to the router, so
MQTT is not measured.
"""

import asyncio
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from time import perf_counter
from typing import Any, Final

from broker_ext.broker import Broker
from broker_ext.config.settings import Settings
from broker_ext.config.sinks import WebhookSettings
from interop.bench.comparing import tell
from interop.bench.disk import sync_ms
from interop.bench.table import median, number, table
from storage import open_store
from storage.system.clock import SystemClock

FULL: Final = 4000
TINY: Final = 100
WORKERS: Final = (1, 4, 16)
PAYLOAD: Final = b"x" * 100
POLL_S: Final = 0.001

type Every = dict[str, list[float]]


def run(stores: Sequence[str], repeat: int, messages: int) -> tuple[list[str], Every]:
    """Return the table, and the deliveries per second of each run."""
    every: Every = {}
    with _receiver() as port, tempfile.TemporaryDirectory() as folder:
        for number_of in range(repeat):
            for store in stores:
                for workers in WORKERS:
                    path = Path(folder) / f"{store}-{workers}-{number_of}"
                    path.mkdir()
                    (path / "secret").write_bytes(b"s" * 32)
                    rate = asyncio.run(_measure(store, path, port, workers, messages))
                    name = f"{store}, {workers} workers"
                    every.setdefault(name, []).append(rate)
                    tell(f"{name}: {number(rate)} deliveries/s")
        sync = sync_ms()
    rows = [
        [str(workers), *(number(median(every[f"{store}, {workers} workers"])) for store in stores)]
        for workers in WORKERS
    ]
    head = ["webhook deliveries/s, by workers", *(f"{store}, fsync" for store in stores)]
    return [table(head, rows), f"a sync of the disk took {sync:.2f} ms"], every


async def _measure(store: Any, path: Path, port: int, workers: int, messages: int) -> float:
    sink = WebhookSettings(
        name="bench",
        filters=("bench/#",),
        url=f"http://127.0.0.1:{port}/",
        secret_file=str(path / "secret"),
        workers=workers,
    )
    broker = Broker(open_store(store, path), Settings(sinks=(sink,)), SystemClock())
    await broker.start()
    await broker.load()
    try:
        figures = broker.metrics.sinks["bench"]
        begun = perf_counter()
        for count in range(messages):
            broker.router.publish(b"bench/%d" % (count % 100), PAYLOAD, 1)
        while figures.done < messages:  # noqa: ASYNC110 - a figure; it signals nobody
            await asyncio.sleep(POLL_S)
        return messages / (perf_counter() - begun)
    finally:
        await broker.stop()


@contextmanager
def _receiver() -> Iterator[int]:
    with subprocess.Popen(
        [sys.executable, "-m", "interop.bench.hook_receiver"], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            yield int(process.stdout.readline())
        finally:
            process.kill()
