"""Upgrades from a real earlier release: `python -m interop.upgrade OLD/bin/amqtt-durable`.

The old broker is killed while paho clients publish and receive. This version starts with the same
YAML, on the same directory or on a backup of it. Exits with 1 if a promise was broken.

With `--messages N` it measures the upgrade of N queued messages instead (Linux only).
"""

import argparse
import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from broker_ext.cli.demo.clients import Gateway, Sensor
from broker_ext.cli.demo.facts import Run, judge
from broker_ext.hosting.configuration import ANONYMOUS, PLUGIN
from broker_ext.wire import Puback
from tests.support.ports import free_port
from tests.support.remote import Remote
from tests.support.waiting import wait_until

NEW = Path(sys.executable).with_name("amqtt-durable")
DEVICES = 1000
WINDOW = 100


class Deployment:
    """A folder with a YAML file and its data directory."""

    def __init__(self, folder: Path, kind: str) -> None:
        self.folder, self.data, self.port = folder, folder / "data", free_port()
        ours = {"data": str(self.data), "store": kind}
        config = {
            "listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{self.port}"}},
            "plugins": {ANONYMOUS: {"allow_anonymous": True}, PLUGIN: ours},
        }
        (folder / "broker.yaml").write_text(json.dumps(config))

    def run(self, *command: str | Path) -> None:
        subprocess.run([*command, "--data", self.data], check=True, stdout=subprocess.DEVNULL)

    @contextmanager
    def serving(self, program: Path) -> Iterator[None]:
        """Run a broker, and end it with SIGKILL."""
        command = [program, "serve", "--config", "broker.yaml", "--log-level", "error"]
        with subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE) as broker:
            try:
                assert b"listening" in broker.stdout.readline()
                yield
            finally:
                broker.kill()


def survive(deployment: Deployment, old: Path, *, from_backup: bool) -> bool:
    """One gateway is offline at the kill, and one is connected. Returns whether both got all."""
    sensors = [Sensor(number) for number in range(10)]
    gateways = [Gateway("offline"), Gateway("online")]
    clients = [*sensors, *gateways]

    def connect(times: int) -> None:
        for client in clients:
            client.connect(deployment.port)
        wait_until(lambda: all(len(client.present) == times for client in clients))

    def publish(rounds: int) -> None:
        for sensor in sensors * rounds:
            sensor.measure()

    with deployment.serving(old):
        connect(1)
        wait_until(lambda: all(gateway.is_subscribed for gateway in gateways))
        gateways[0].cut()
        publish(200)
        wait_until(lambda: len(gateways[1].got) > 1000)
        publish(30)
    in_flight = sum(sensor.unacknowledged for sensor in sensors)
    if from_backup:
        deployment.run(old, "backup", deployment.folder / "backup")
        shutil.rmtree(deployment.data)
        deployment.run(NEW, "restore", deployment.folder / "backup")
    with deployment.serving(NEW):
        connect(2)
        wait_until(lambda: not any(sensor.unacknowledged for sensor in sensors))
        publish(20)
        published = sum((sensor.published for sensor in sensors), Counter())
        wait_until(lambda: all(len(one.different) == published.total() for one in gateways))
        for client in clients:
            client.stop()
    resumed = sum(client.present[1] for client in clients)
    runs = [Run(judge(published, one.got), 0, resumed, len(clients)) for one in gateways]
    broken = [reason for run in runs for reason in run.broken()]
    print(f"{published.total()} messages, {in_flight} in flight at the kill: {broken or 'kept'}")
    return not broken


async def fill(port: int, messages: int) -> None:
    """Queue messages of 100 bytes for offline devices with a topic each."""
    with closing(Remote(port)) as broker:
        for number in range(DEVICES):
            await broker.offline_session(b"device-%d" % number, b"devices/%d/#" % number)
        backend = await broker.connect(b"backend", clean=True)
        for start in range(0, messages, WINDOW):
            for number in range(start, start + WINDOW):
                topic = b"devices/%d/cmd" % (number % DEVICES)
                backend.publish(topic, bytes(100), packet_id=number % WINDOW + 1)
            for _ in range(WINDOW):
                await backend.next(Puback)


def measure(deployment: Deployment, old: Path, messages: int) -> None:
    """Print the cost of an upgrade. RSS counts LMDB's mapped files, and the heap does not."""
    with deployment.serving(old):
        asyncio.run(fill(deployment.port, messages))
    started_s, heap_kib = time.monotonic(), 0
    process = subprocess.Popen(
        [NEW, "upgrade", "--data", deployment.data], stdout=subprocess.DEVNULL
    )
    while found := re.search(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text()):
        heap_kib = max(heap_kib, int(found[1]))
        time.sleep(0.02)
    _, status, usage = os.wait4(process.pid, 0)
    assert status == 0
    (kept,) = deployment.data.glob("format-*/*")
    before, after = (file.stat().st_size >> 20 for file in (kept, deployment.data / kept.name))
    print(
        f"{time.monotonic() - started_s:.1f} s, CPU {usage.ru_utime + usage.ru_stime:.1f} s, peak"
        f" heap {heap_kib >> 10} MiB, RSS {usage.ru_maxrss >> 10} MiB, file {before} -> {after} MiB"
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("old", type=lambda text: Path(text).absolute())
    parser.add_argument("--messages", type=int)
    arguments = parser.parse_args()
    sources = ["directory"] if arguments.messages else ["directory", "backup"]
    is_kept = True
    for kind, source in product(("sqlite", "lmdb"), sources):
        print(f"{kind}, {source}: ", end="", flush=True)
        with TemporaryDirectory() as folder:
            deployment = Deployment(Path(folder), kind)
            if arguments.messages:
                measure(deployment, arguments.old, arguments.messages)
            else:
                is_kept &= survive(deployment, arguments.old, from_backup=source == "backup")
    return 0 if is_kept else 1


if __name__ == "__main__":
    sys.exit(main())
