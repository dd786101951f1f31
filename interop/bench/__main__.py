"""The command line of ``python -m interop.bench``. The package's docstring lists the benchmarks."""

import argparse
import json
import os
import platform
import signal
import sys
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from interop.bench import brokers, hooking
from interop.bench.bulk import compare as bulk
from interop.bench.comparing import cluster_goals, compare, goals, is_chosen, overview, tell
from interop.bench.everyday import compare as everyday
from interop.bench.everyday import traffic, waiting
from interop.bench.fleet import compare as fleet
from interop.bench.fleet import events, memory, soak
from interop.bench.scenarios import FULL, TINY
from interop.bench.shards import compare as shards

_QUICK: Final = 1
_REPEAT: Final = 3


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m interop.bench",
        description="Durable MQTT brokers, measured beside others in one run on this machine. "
        "Everything listens on loopback. Data goes to the temporary directory (TMPDIR), which has "
        "to be on a disk if a sync is to cost anything.",
    )
    parser.add_argument(
        "what",
        nargs="?",
        choices=(
            "everyday",
            "waiting",
            "fleet",
            "memory",
            "bulk",
            "together",
            "events",
            "soak",
            "brokers",
            "cluster",
            "shards",
            "webhook",
        ),
        default="brokers",
        help="everyday: CPU, latency and disk writes at ordinary rates, for --seconds [64]; "
        "waiting: clients that wait for each answer, for --seconds [1] each; "
        "fleet: many devices with one message in flight each, beside other brokers; "
        "memory: what one more connection takes under load; "
        "bulk: peak memory and CPU time with firmware, pictures and upload bursts; "
        "together: all shapes of bulk on one broker, for --seconds [600]; "
        "events: the CPU of a wake with and without events and receipts; "
        "soak: memory and disk over a long run; "
        "brokers: every broker that is installed (default); cluster: ours alone, and with "
        "another node; webhook: deliveries of a sink; "
        "shards: beside the unsharded broker on the last of the stores, with --devices [250] and "
        "a share of a core for each process, for --seconds [6]",
    )
    parser.add_argument("--stores", default="lmdb,sqlite", help="which of ours  [lmdb,sqlite]")
    parser.add_argument(
        "--only", default="", help="comma list: brokers whose name has one of these words"
    )
    parser.add_argument(
        "--scenarios", default="", help="comma list: scenarios whose name has one of these words"
    )
    parser.add_argument(
        "--sealed", action="store_true", help="each of ours once more, with payloads sealed"
    )
    parser.add_argument(
        "--acl", action="store_true", help="fleet: each of ours once more, behind an ACL file"
    )
    parser.add_argument("--json", type=Path, help="write every single figure to this file")
    parser.add_argument("--repeat", type=int, default=_REPEAT, help="medians of so many  [3]")
    parser.add_argument("--quick", action="store_true", help="once")
    parser.add_argument("--tiny", action="store_true", help="only look whether it works")
    parser.add_argument("--devices", type=int, help="how many  [1000; outage 5000, soak 9000]")
    parser.add_argument("--seconds", type=float, help="length of a run  [3; memory 8, soak 1200]")
    parser.add_argument("--shards", type=int, help="shards: how many  [8]")
    parser.add_argument("--share", type=float, help="shards: of a core, for each process  [0.1]")
    parser.add_argument(
        "--mosquitto-sqlite",
        type=os.path.abspath,
        metavar="PLUGIN",
        help="Mosquitto's persist-sqlite library (2.1): makes durable Mosquitto one more column",
    )
    parser.add_argument(
        "--mosquitto", type=os.path.abspath, metavar="PROGRAM", help="instead of the installed one"
    )
    parser.add_argument(
        "--checkout",
        type=lambda text: Path(text).resolve(),
        help="everyday, waiting, fleet, memory, bulk: each of ours once more, from the source in "
        "this folder",
    )
    parser.add_argument(
        "--commit-interval",
        type=float,
        metavar="SECONDS",
        help="everyday, waiting: this option for the brokers of this source",
    )
    parser.add_argument(
        "--page-size",
        type=int,
        metavar="BYTES",
        help="everyday, waiting: this option for the brokers of this source",
    )
    parser.add_argument(
        "--gateway",
        action="store_true",
        help="everyday, waiting: each of ours with the gateway recipe of its own manual",
    )
    arguments = parser.parse_args()
    for file in (arguments.mosquitto_sqlite, arguments.mosquitto):
        if file and not Path(file).is_file():
            parser.error(f"no such file: {file}")
    if arguments.checkout and not (arguments.checkout / "broker_ext").is_dir():
        parser.error(f"{arguments.checkout} is no checkout of this project")
    arguments.repeat = _QUICK if arguments.quick or arguments.tiny else arguments.repeat
    if arguments.tiny:
        arguments.devices, arguments.seconds = 60, 0.2
        arguments.shards, arguments.share = 2, 0.5
    if arguments.shards is not None and arguments.shards < 2:
        parser.error("--shards must be 2 or more")
    if arguments.share is not None and not 0 < arguments.share <= 1:
        parser.error("--share must be above 0, and 1 at most")
    arguments.stores = _words(arguments.stores)
    unknown = set(arguments.stores) - set(brokers.STORES)
    if unknown:
        parser.error(f"no such store: {', '.join(sorted(unknown))}")
    return arguments


def _words(text: str) -> list[str]:
    return [word for word in text.split(",") if word]


def _installed(arguments: argparse.Namespace) -> list[brokers.Kind]:
    return brokers.installed(
        arguments.stores,
        arguments.mosquitto_sqlite,
        mosquitto=arguments.mosquitto,
        encrypted=arguments.sealed,
    )


def _brokers(arguments: argparse.Namespace) -> tuple[list[str], Any]:
    sizes = TINY if arguments.tiny else FULL
    only = _words(arguments.only)
    kinds = [
        kind
        for kind in (
            brokers.clustered(arguments.stores)
            if arguments.what == "cluster"
            else _installed(arguments)
        )
        if is_chosen(kind.name, only)
    ]
    runs = compare(kinds, sizes, arguments.repeat, _words(arguments.scenarios))
    settings = "\n".join(f"{kind.name}: {kind.note}" for kind in kinds)
    is_cluster = arguments.what == "cluster"
    aims = cluster_goals(kinds, runs) if is_cluster else goals(kinds, sizes, runs)
    return [overview(kinds, sizes, runs), aims, settings], runs


def _fleet(arguments: argparse.Namespace) -> tuple[list[str], Any]:
    kinds = [
        # Mosquitto gets the same window as ours
        replace(kind, settings=f"max_inflight_messages 100\n{kind.settings}")
        for kind in _installed(arguments)
        if kind.name != "mosquitto autosave" and is_chosen(kind.name, _words(arguments.only))
    ]
    if arguments.acl:
        kinds += [brokers.with_acl(kind) for kind in kinds if kind.store]
    if arguments.checkout:
        kinds += [brokers.of_checkout(kind, arguments.checkout) for kind in kinds if kind.store]
    chosen, devices, seconds = _words(arguments.scenarios), arguments.devices, arguments.seconds
    scale = bulk.TINY_SCALE if arguments.tiny else 1
    if arguments.what == "bulk":
        fast = [kind for kind in kinds if not kind.slow]
        return bulk.run(fast, chosen, scale, seconds or bulk.SLOW_S, arguments.repeat)
    if arguments.what == "together":
        return bulk.run_together(kinds, scale, seconds or bulk.TOGETHER_S)
    if arguments.what == "memory":
        return memory.run(kinds, chosen, devices or fleet.DEVICES, seconds or memory.SECONDS)
    return fleet.run(kinds, chosen, devices, seconds or fleet.SECONDS, arguments.repeat)


def _everyday(arguments: argparse.Namespace) -> tuple[list[str], Any]:
    kinds = [
        kind for kind in _installed(arguments) if kind.store or kind.name == "mosquitto sqlite"
    ]
    kinds += [brokers.embedded(brokers.kind_of_store(store)) for store in arguments.stores]
    kinds = [kind for kind in kinds if is_chosen(kind.name, _words(arguments.only))]
    if arguments.checkout:
        kinds += [brokers.of_checkout(kind, arguments.checkout) for kind in kinds if kind.store]
    if arguments.gateway:
        kinds = [everyday.with_gateway_recipe(kind) if kind.store else kind for kind in kinds]
    given = {"commit_interval": arguments.commit_interval, "page_size": arguments.page_size}
    options = {name: value for name, value in given.items() if value is not None}
    kinds = [
        replace(kind, options=kind.options | options) if kind.is_this_source else kind
        for kind in kinds
    ]
    known = traffic.SCENARIOS if arguments.what == "everyday" else waiting.SCENARIOS
    chosen = {name: known[name] for name in known if is_chosen(name, _words(arguments.scenarios))}
    devices = arguments.devices or everyday.DEVICES
    seconds = arguments.seconds or everyday.SECONDS[arguments.what]
    return everyday.run(kinds, chosen, devices, seconds, arguments.repeat)


def _shards(arguments: argparse.Namespace) -> tuple[list[str], Any]:
    setup = shards.Setup(
        arguments.shards or shards.SHARDS,
        arguments.share or shards.SHARE,
        arguments.devices or shards.DEVICES,
        arguments.seconds or shards.SECONDS,
    )
    kind = brokers.kind_of_store(arguments.stores[-1], encrypted=arguments.sealed)
    return shards.run(kind, setup, _words(arguments.scenarios))


def main() -> None:
    arguments = _arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that processes are cleaned up
    host = (
        f"{os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} at the start, "
        f"Python {platform.python_version()}, {platform.system()} {platform.release()}, "
        f"data in {tempfile.gettempdir()}"
    )
    tell(host)
    if arguments.what in ("fleet", "memory", "bulk", "together"):
        texts, figures = _fleet(arguments)
    elif arguments.what in ("everyday", "waiting"):
        texts, figures = _everyday(arguments)
    elif arguments.what == "events":
        devices, seconds = arguments.devices or fleet.DEVICES, arguments.seconds or fleet.SECONDS
        texts, figures = events.run(arguments.stores, devices, seconds, arguments.repeat)
    elif arguments.what == "soak":
        devices, seconds = arguments.devices or soak.DEVICES, arguments.seconds or soak.SECONDS
        texts, figures = soak.run(arguments.stores, devices, seconds)
    elif arguments.what == "shards":
        texts, figures = _shards(arguments)
    elif arguments.what == "webhook":
        messages = hooking.TINY if arguments.tiny else hooking.FULL
        texts, figures = hooking.run(arguments.stores, arguments.repeat, messages)
    else:
        texts, figures = _brokers(arguments)
    print("\n\n".join([host, *texts]))
    if arguments.json:
        found = {"host": host, "what": arguments.what, "figures": figures}
        arguments.json.write_text(json.dumps(found, indent=1) + "\n")


if __name__ == "__main__":
    main()
