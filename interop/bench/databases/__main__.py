"""The command line of ``python -m interop.bench.databases``."""

from __future__ import annotations

import argparse
import itertools
import statistics
from contextlib import ExitStack, closing

from interop.bench import databases
from interop.bench.applications import Program, add_peer_arguments, peer, start_client
from interop.bench.brokers import cpu_seconds, fresh
from interop.bench.databases import programs
from interop.bench.databases.jobs import JOBS, RATE, Devices, Run
from interop.bench.databases.servers import DATABASES, Table, running, slow_syncs
from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.table import number, table


def _measure(
    application: str, job: str, database: str, address: str, arguments: argparse.Namespace
) -> dict[str, float]:
    """Run one job, with an empty table and a new broker."""
    source = programs.source(application, database, one_statement=arguments.one_statement)
    is_embedded = application in programs.EMBEDDED
    kind = Program(application, "", source) if is_embedded else peer(arguments)
    if kind is None:
        raise SystemExit(f"the application {application} needs Mosquitto, which is not installed")
    with ExitStack() as stack:
        readings = stack.enter_context(closing(Table(database, address)))
        broker = stack.enter_context(fresh(kind, {"argument": address}))
        pids = [broker.pid]
        if not is_embedded:
            pids.append(start_client(stack, source, broker.port, address))
        fleet = stack.enter_context(closing(Fleet(broker.port)))
        run = Run(
            Devices(fleet, arguments.devices, arguments.bad),
            readings,
            lambda: sum(map(cpu_seconds, pids)),
            arguments.seconds,
            arguments.backlog,
        )
        run.warm_up()
        return JOBS[job](run)


def _table(title: str, runs: dict[str, list[dict[str, float]]]) -> str:
    """Lay out the medians of each application, and how much faster the first application is."""
    medians = {
        application: {name: statistics.median(run[name] for run in found) for name in found[0]}
        for application, found in runs.items()
    }
    first, best = next(iter(medians.items()))
    if RATE in best:
        for figures in medians.values():
            figures[f"{first} ÷ this"] = best[RATE] / figures[RATE]
    rows = [[name, *map(number, figures.values())] for name, figures in medians.items()]
    return table([title, *best], rows)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m interop.bench.databases",
        description=databases.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    usual = ["batch", "handler", "paho", "expert"]
    add("--applications", nargs="+", choices=programs.APPLICATIONS, default=usual)
    add("--jobs", nargs="+", choices=JOBS, default=["rate"], help="[rate]")
    add("--databases", nargs="+", choices=DATABASES, default=DATABASES, help="[both]")
    add("--sync-ms", nargs="+", type=float, default=[5, 0], help="0 is this disk's own  [5 0]")
    add("--bad", type=float, default=0, help="the share of payloads that cannot be parsed  [0]")
    add("--one-statement", action="store_true", help="insert a list without executemany")
    add("--devices", type=int, default=500, help="[500]")
    add("--backlog", type=int, default=50_000, help="readings of the job backlog  [50,000]")
    add("--seconds", type=float, default=4, help="of each run  [4]")
    add("--repeat", type=int, default=3, help="medians of so many runs, in turns  [3]")
    add_peer_arguments(parser)
    return parser.parse_args()


def main() -> None:
    arguments = _arguments()
    raise_file_limit()
    for database, sync_ms in itertools.product(arguments.databases, arguments.sync_ms):
        disk = f"syncs of {sync_ms:g} ms" if sync_ms else "this disk"
        with slow_syncs(sync_ms), running(database) as address:
            for job in arguments.jobs:
                runs: dict[str, list[dict[str, float]]] = {}
                for application in arguments.applications * arguments.repeat:
                    figures = _measure(application, job, database, address, arguments)
                    runs.setdefault(application, []).append(figures)
                print(_table(f"{job}: {database}, {disk}", runs), end="\n\n", flush=True)


if __name__ == "__main__":
    main()
