"""Measures what a broker writes to its disk: `python -m interop.wear DIRECTORY` (Linux only).

DIRECTORY must be on a real disk. The figure for a message is `wchar` of /proc/PID/io: the bytes of
all write calls. The journal of the file system and the card's own copying come on top. The figure
for an idle broker is `write_bytes`, which also sees pages that are changed through a memory map.
"""

import argparse
import asyncio
import re
import subprocess
import sys
from contextlib import closing
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.ports import free_port
from tests.support.remote import Remote

PROGRAM = Path(sys.executable).with_name("amqtt-durable")
PAYLOAD = bytes(100)
SETTLE_S = 15
"""Enough for the index and the sidecar to catch up."""


def written(pid: int, counter: str) -> int:
    counters = Path(f"/proc/{pid}/io").read_text()
    return int(re.search(rf"^{counter}: (\d+)", counters, re.MULTILINE)[1])


async def traffic(pid: int, port: int, rate: int, seconds: int, *, is_online: bool) -> int:
    """Publish with QoS 1 to one persistent session. Returns the bytes that the broker wrote."""
    with closing(Remote(port)) as broker:
        subscriber = await broker.connect(b"subscriber")
        await subscriber.subscribe(b"meter")
        if not is_online:
            await subscriber.disconnect()
        publisher = await broker.connect(b"publisher", clean=True)

        async def send() -> None:
            await publisher.deliver(b"meter", PAYLOAD)
            if is_online:
                await subscriber.payloads(1)

        await send()
        await asyncio.sleep(SETTLE_S)
        counter = "wchar" if rate else "write_bytes"
        loop, before = asyncio.get_running_loop(), written(pid, counter)
        begun_s = loop.time()
        for number in range(rate * seconds):
            await asyncio.sleep(begun_s + number / rate - loop.time())
            await send()
        await asyncio.sleep(begun_s + seconds - loop.time())
        return written(pid, counter) - before


async def measure(parent: Path, store: str, rate: int, subscriber: str, seconds: int) -> str:
    port = free_port()
    with TemporaryDirectory(dir=parent) as data:
        options = ["--data", data, "--store", store, "--bind", f"127.0.0.1:{port}"]
        broker = await asyncio.create_subprocess_exec(
            PROGRAM, "serve", *options, "--admin", "off", "--log-level", "error",
            stdout=subprocess.PIPE,
        )  # fmt: skip
        try:
            assert b"listening" in await broker.stdout.readline()
            total = await traffic(broker.pid, port, rate, seconds, is_online=subscriber == "online")
        finally:
            broker.kill()
            await broker.wait()
    each = f"{total / (rate * seconds) / 1000:.0f} kB a message, " if rate else ""
    return f"{store}, {rate}/s, {subscriber}: {each}{total / seconds * 86_400 / 1e6:.0f} MB a day"


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--seconds", type=int, default=300)
    arguments = parser.parse_args()
    cases = product(("sqlite", "lmdb"), (0, 1, 20), ("online", "offline"))
    runs = [measure(arguments.directory, *case, arguments.seconds) for case in cases]
    print("\n".join(await asyncio.gather(*runs)))


if __name__ == "__main__":
    asyncio.run(main())
