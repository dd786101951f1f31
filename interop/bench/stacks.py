"""A stack is an application with its broker: embedded, attached, or Mosquitto beside paho.

Each program's arguments are the broker's port, an argument of its benchmark and the data directory.
"""

import argparse
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from interop.bench.brokers import Kind, cpu_seconds, fresh, installed, kind_of_store, rss_bytes
from interop.bench.client import Lost

_EMBEDDED: Final = """\
import sys
from broker_ext import DurableBroker
broker = DurableBroker(sys.argv[3], bind="127.0.0.1:" + sys.argv[1])
main = None
{source}
broker.run(main)
"""
_ATTACHED: Final = """\
import asyncio, sys
from broker_ext import DurableBroker
broker = DurableBroker(sys.argv[3], attach=True)
{source}
async def announce():
    print("subscribed", flush=True)
    await asyncio.Event().wait()

broker.run(announce())
"""


def _command(source: str, port: int, argument: object, data: Path) -> Sequence[str]:
    return sys.executable, "-c", source, str(port), str(argument), str(data)


@dataclass(frozen=True)
class _EmbeddingProgram(Kind):
    """A program with an embedded broker. ``program`` is its source."""

    def command(self, directory: Path, port: int, options: dict[str, Any]) -> Sequence[str]:
        return _command(self.program, port, options["argument"], directory / "data")


@dataclass(frozen=True)
class Stack:
    """One row of a comparison.

    program: the source of a second process, which prints a line when it has subscribed.
    variant_of: the name of the stack that runs the same code, embedded in this checkout.
    """

    name: str
    broker: Kind
    program: str | None = None
    variant_of: str | None = None


def add_stack_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that ``own_stacks`` and ``paho_stack`` read."""
    add = parser.add_argument
    add("--attached", action="store_true", help="also run each handler with attach=True")
    add("--checkout", type=Path, metavar="FOLDER", help="also embed another version of this broker")
    add("--mosquitto", type=os.path.abspath, metavar="PROGRAM", help="instead of the installed one")
    add(
        "--mosquitto-sqlite", type=os.path.abspath, metavar="PLUGIN", help="makes Mosquitto durable"
    )


def own_stacks(
    name: str, source: str, arguments: argparse.Namespace, *, can_attach: bool = True
) -> list[Stack]:
    """Return the embedded stack of an application, and the variants that the arguments ask for.

    source: declares handlers of ``broker``, or assigns a coroutine to ``main``.
    """
    embedded = _EmbeddingProgram(name, "", _EMBEDDED.format(source=source))
    stacks = [Stack(name, embedded)]
    if arguments.attached and can_attach:
        program = _ATTACHED.format(source=source)
        stacks.append(Stack(f"{name}, attached", kind_of_store("sqlite"), program, variant_of=name))
    if arguments.checkout:
        other = replace(embedded, checkout=arguments.checkout.resolve())
        stacks.append(Stack(f"{name}, {other.checkout.name}", other, variant_of=name))
    return stacks


def paho_stack(name: str, source: str, arguments: argparse.Namespace) -> Stack | None:
    """Return a paho program beside Mosquitto, or None if there is no Mosquitto."""
    wanted = "mosquitto sqlite" if arguments.mosquitto_sqlite else "mosquitto"
    for kind in installed((), arguments.mosquitto_sqlite, mosquitto=arguments.mosquitto):
        if kind.name == wanted:
            settings = kind.settings + "max_inflight_messages 100\n"  # as in this broker
            return Stack(name, replace(kind, settings=settings), source)
    return None


class RunningStack:
    """The processes of a stack, which run until ``exits`` is closed. Raises Lost."""

    def __init__(self, exits: ExitStack, stack: Stack, argument: object) -> None:
        options = {"argument": argument} if stack.program is None else {}
        broker = exits.enter_context(fresh(stack.broker, options))
        self.port = broker.port
        self._pids = [broker.pid]
        if stack.program is not None:
            command = _command(stack.program, broker.port, argument, broker.data)
            program = exits.enter_context(
                subprocess.Popen(command, cwd=stack.broker.checkout, stdout=subprocess.PIPE)
            )
            exits.callback(program.kill)
            if program.stdout is None or not program.stdout.readline():
                raise Lost(f"the application {stack.name} has not subscribed")
            self._pids.append(program.pid)

    def cpu_s(self) -> float:
        """Return the CPU time of the broker and the application together."""
        return sum(map(cpu_seconds, self._pids))

    def resident_mb(self) -> float:
        """Return the memory of the broker and the application together."""
        return sum(rss_bytes(pid)[0] for pid in self._pids) / 1e6
