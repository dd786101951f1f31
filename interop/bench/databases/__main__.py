"""The command line of ``python -m interop.bench.databases``."""

import argparse
import itertools
from contextlib import ExitStack, closing
from functools import partial

from interop.bench import databases
from interop.bench.databases import programs
from interop.bench.databases.jobs import JOBS, Devices, Run
from interop.bench.databases.servers import DATABASES, Table, running, slow_syncs
from interop.bench.fleet.load import Fleet, raise_file_limit
from interop.bench.stacks import RunningStack, Stack, add_stack_arguments, own_stacks, paho_stack
from interop.bench.turns import compare_in_turns


def _stacks(database: str, arguments: argparse.Namespace) -> list[Stack]:
    stacks = []
    for name in arguments.applications:
        source = programs.source(
            name, database, one_statement=arguments.one_statement, is_json=arguments.json
        )
        if name in programs.OWN:
            stacks += own_stacks(name, source, arguments, can_attach=name != "subscribe")
        elif paho := paho_stack(name, source, arguments):
            stacks.append(paho)
        else:
            raise SystemExit(f"the application {name} needs Mosquitto, which is not installed")
    return stacks


def _start(
    exits: ExitStack, stack: Stack, database: str, address: str, arguments: argparse.Namespace
) -> Run:
    """Start a stack with its table and its devices."""
    readings = exits.enter_context(closing(Table(database, address)))
    started = RunningStack(exits, stack, address)
    fleet = exits.enter_context(closing(Fleet(started.port)))
    devices = Devices(fleet, arguments.devices, arguments.bad, sends_json=arguments.json)
    run = Run(devices, readings, started, arguments.seconds, arguments.backlog)
    run.warm_up()
    return run


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m interop.bench.databases",
        description=databases.__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    usual = ["expert", "batch", "handler"]
    add("--applications", nargs="+", choices=programs.APPLICATIONS, default=usual)
    add("--jobs", nargs="+", choices=JOBS, default=["rate"], help="[rate]")
    add("--databases", nargs="+", choices=DATABASES, default=DATABASES, help="[both]")
    add("--sync-ms", nargs="+", type=float, default=[5, 0], help="0 is this disk's own  [5 0]")
    add("--bad", type=float, default=0, help="the share of payloads that cannot be parsed  [0]")
    add("--json", action="store_true", help="send JSON, as for the application typed")
    add("--one-statement", action="store_true", help="insert a list without executemany")
    add("--devices", type=int, default=500, help="[500]")
    add("--backlog", type=int, default=50_000, help="readings of the job backlog  [50,000]")
    add("--seconds", type=float, default=1, help="of each turn  [1]")
    add("--repeat", type=int, default=15, help="rounds  [15]")
    add_stack_arguments(parser)
    arguments = parser.parse_args()
    arguments.json |= "typed" in arguments.applications
    return arguments


def main() -> None:
    arguments = _arguments()
    raise_file_limit()
    for database, sync_ms in itertools.product(arguments.databases, arguments.sync_ms):
        disk = f"syncs of {sync_ms:g} ms" if sync_ms else "this disk"
        stacks = _stacks(database, arguments)
        with slow_syncs(sync_ms), running(database, len(stacks)) as addresses, ExitStack() as exits:
            runs = [
                _start(exits, stack, database, address, arguments)
                for stack, address in zip(stacks, addresses, strict=True)
            ]
            for job in arguments.jobs:
                title = f"{job}: {database}, {disk}"
                turns = [partial(JOBS[job], run) for run in runs]
                text = compare_in_turns(title, stacks, turns, arguments.repeat)
                print(text, end="\n\n", flush=True)


if __name__ == "__main__":
    main()
