"""``python -m interop.bench events``: the CPU time of a wake, with and without events and receipts.

In a wake, a device connects, subscribes, publishes one report and disconnects.
"""

import time
from collections.abc import Sequence
from contextlib import ExitStack, closing
from typing import Any, Final, NamedTuple

from broker_ext.wire import PUBACK_HEAD, Decoder, Publish, two_bytes
from interop.bench.brokers import Kind, fresh, kind_of_store
from interop.bench.client import Lost
from interop.bench.fleet.load import Client, Fleet, raise_file_limit
from interop.bench.fleet.shapes import wake
from interop.bench.table import median, number, table

TURN_WAKES: Final = 300


class Setting(NamedTuple):
    """One row of the table.

    events_a_wake: how many events and receipts the backend gets for each wake.
    """

    name: str
    options: dict[str, Any]
    events_a_wake: int


SETTINGS: Final = (
    Setting("off", {}, 0),
    Setting("events; receipts for commands", {"events": True, "receipts": ["f/+/cmd"]}, 2),
    Setting("events; receipts for the report, too", {"events": True, "receipts": ["f/#"]}, 3),
)


class _Listener(Client):
    """A persistent session that gets all events with QoS 1."""

    def __init__(self, fleet: Fleet) -> None:
        self.events = 0
        self._decoder = Decoder(server=False, version=4)
        super().__init__(fleet, "listener", "$events/#")

    def read(self) -> None:
        chunk = self._socket.recv(1 << 16)
        if not chunk:
            raise Lost("the broker closed the listener")
        packets = self._decoder.feed(chunk)
        ids = [packet.packet_id for packet in packets if type(packet) is Publish]
        self.events += len(ids)
        self.answers_due -= len(packets) - len(ids)
        self._fleet.answers_due -= len(packets) - len(ids)
        self._socket.sendall(b"".join(PUBACK_HEAD + two_bytes(one) for one in ids))


class _Run:
    """The wakes on one broker."""

    def __init__(self, stack: ExitStack, kind: Kind, setting: Setting, devices: int) -> None:
        self._setting = setting
        self._broker = stack.enter_context(fresh(kind, setting.options))
        self._fleet = fleet = stack.enter_context(closing(Fleet(self._broker.port)))
        self._wake = wake(fleet, devices)
        self._listener = _Listener(fleet)
        fleet.until(lambda: not fleet.answers_due)
        self._cpu_s = self._broker.cpu_s()

    def take_turn(self) -> None:
        """Wake some devices, and wait until the backend has their reports and events."""
        fleet, enough = self._fleet, self._fleet.published + TURN_WAKES
        fleet.is_running = True
        self._wake()
        fleet.until(lambda: fleet.published >= enough or not fleet.is_running)
        fleet.drain()
        fleet.until(lambda: self._listener.events >= self._setting.events_a_wake * fleet.delivered)

    @property
    def cpu_us(self) -> float:
        """The broker's CPU time for a wake."""
        return (self._broker.cpu_s() - self._cpu_s) * 1e6 / self._fleet.delivered


def measure(kind: Kind, settings: Sequence[Setting], devices: int, seconds: float) -> list[float]:
    """Return the CPU time of a wake with each setting. The brokers take short turns, so that other
    work on the machine slows all of them alike."""
    with ExitStack() as stack:
        runs = [_Run(stack, kind, setting, devices) for setting in settings]
        end_s = time.monotonic() + seconds * len(runs)
        while time.monotonic() < end_s:
            for one in runs:
                one.take_turn()
        return [one.cpu_us for one in runs]


def run(
    stores: Sequence[str], devices: int, seconds: float, repeat: int
) -> tuple[list[str], dict[str, list[list[float]]]]:
    """Return a table of medians, and the figures of each run."""
    raise_file_limit()
    figures = {
        store: [measure(kind_of_store(store), SETTINGS, devices, seconds) for _ in range(repeat)]
        for store in stores
    }
    rows = [
        [
            f"{store}: {setting.name}",
            number(median(one[at] for one in runs)),
            number(median(100 * one[at] / one[0] for one in runs)),
        ]
        for store, runs in figures.items()
        for at, setting in enumerate(SETTINGS)
    ]
    title = f"{devices:,} devices, {seconds:g} s a run, medians of {repeat}"
    return [title, table(["setting", "CPU a wake, µs", "% of off"], rows)], figures
