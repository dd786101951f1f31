"""Counts the queued commands that reach devices on bad links: `python -m interop.bench.slow_links`.

Each device has its own link, which limits the result. So all brokers and devices run at the same
time. Needs Linux, root and `ip`.
"""

import argparse
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Final

from interop.bench.brokers import Kind, fresh, installed, of_checkout
from interop.bench.table import median, number, table
from interop.support.links import POOR_CELLULAR, Host, can_make_hosts
from interop.support.roaming import RoamingDevice, commands
from tests.support.device import Device

QOS_LEVELS: Final = (1, 2)
COMMANDS_PER_S_MAX: Final = 8
"""More than a link can carry after its handshakes, so that no backlog runs out."""


def _kinds(checkout: Path | None, program: str | None) -> list[Kind]:
    """Return each broker with its default window, and with the other broker's default window."""
    by_name = {kind.name: kind for kind in installed(["sqlite"], mosquitto=program)}
    ours = by_name["durable sqlite"]
    kinds = [ours, replace(ours, name=f"{ours.name}, window 20", options={"max_inflight": 20})]
    if checkout:
        kinds.append(of_checkout(ours, checkout.resolve()))
    if mosquitto := by_name.get("mosquitto"):
        default = "set_tcp_nodelay false\n"
        wide = f"{default}max_inflight_messages 100\n"
        kinds.append(replace(mosquitto, settings=default))
        kinds.append(replace(mosquitto, name="mosquitto, window 100", settings=wide))
    return [replace(kind, tls=True, bind="0.0.0.0") for kind in kinds]  # noqa: S104 - a test host


def _prepare(stack: ExitStack, kind: Kind, count: int, backlog: int) -> list[RoamingDevice]:
    """Start a broker, and queue a backlog for ``count`` devices of each QoS."""
    broker = stack.enter_context(fresh(kind))
    broker.tls.check_hostname = False
    devices = [
        RoamingDevice(broker.port, f"meter-{qos}-{index}", broker.tls, qos)
        for qos in QOS_LEVELS
        for index in range(count)
    ]
    backend = Device(broker.port, "backend", clean=True)
    backend.paho.tls_set_context(broker.tls)
    backend.paho.max_inflight_messages_set(20)  # Mosquitto discards further QoS 2 messages
    with backend:
        for device in devices:
            device.create_session()
            backend.acknowledged.clear()  # packet ids repeat
            backend.publish_all(device.topic, commands(backlog), lambda _, qos=device.qos: qos)
    return devices


def _cell(devices: list[RoamingDevice], qos: int) -> str:
    counts = [len(set(device.payloads)) for device in devices if device.qos == qos]
    return f"{number(median(counts))} ({min(counts)} to {max(counts)})"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=240)
    parser.add_argument("--devices", type=int, default=5, help="for each broker and QoS")
    parser.add_argument("--seed", type=int, default=1, help="decides which packets are lost")
    parser.add_argument("--checkout", type=Path, help="a checkout of another version")
    parser.add_argument("--mosquitto", type=os.path.abspath, help="instead of the installed one")
    options = parser.parse_args()
    if not can_make_hosts():
        parser.error("this benchmark needs root, network namespaces, /dev/net/tun and `ip`")
    kinds = _kinds(options.checkout, options.mosquitto)
    backlog = COMMANDS_PER_S_MAX * options.seconds
    with ExitStack() as stack:
        servers = {kind: stack.enter_context(Host()) for kind in kinds}
        fleets = {
            kind: server.call(_prepare, stack, kind, options.devices, backlog)
            for kind, server in servers.items()
        }
        threads = stack.enter_context(ThreadPoolExecutor(sum(map(len, fleets.values()))))
        runs = [
            threads.submit(
                device.roam, server, POOR_CELLULAR, seconds=options.seconds, seed=options.seed
            )
            for kind, server in servers.items()
            for device in fleets[kind]
        ]
        for run in runs:
            run.result()
    rows = [[kind.name, *(_cell(fleets[kind], qos) for qos in QOS_LEVELS)] for kind in fleets]
    print(table([f"commands in {options.seconds} s: median (range)", "QoS 1", "QoS 2"], rows))


if __name__ == "__main__":
    main()
