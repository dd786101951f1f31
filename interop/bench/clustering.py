"""Runs a cluster on one machine: three NATS servers, a standby, and this process as the owner.

``python -m interop.bench.clustering FOLDER PORT OPTION...``: options of `amqtt-durable serve`.
All processes are of one group, so that killing it ends them all.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

from broker_ext.cli.demo.broker import free_ports
from broker_ext.cli.demo.cluster import NatsServers
from interop.bench.client import Link, Lost

JOINED: Final = "joined"
"""This file appears once the standby is up, so that the benchmark does not measure its start."""

_SERVE = (sys.executable, "-c", "from broker_ext.cli import main; main()", "serve")


def main() -> None:
    folder, port, *options = sys.argv[1:]
    engine = NatsServers(Path(folder), free_ports(6), is_apart=False)
    for number in range(3):
        engine.start(number)
    servers = ",".join(engine.servers)
    if os.fork():
        where = ("--data", f"{folder}/data", "--bind", f"127.0.0.1:{port}")
        os.execv(  # noqa: S606 - the benchmark looks at this process
            sys.executable, [*_SERVE, *where, "--cluster", servers, "--name", "owner", *options]
        )
    _wait(int(port))
    (second,) = free_ports(1)
    where = ("--data", f"{folder}/standby", "--bind", f"127.0.0.1:{second}")
    standby = subprocess.Popen([*_SERVE, *where, "--cluster", servers, "--name", "standby"])
    _wait(second)
    (Path(folder) / JOINED).touch()
    standby.wait()


def _wait(port: int) -> None:
    """Wait until the port accepts an MQTT client."""
    while True:
        try:
            Link(port, "first", clean=True, timeout_s=5).leave()
        except Lost:
            time.sleep(0.05)
        else:
            return


if __name__ == "__main__":
    main()
