"""Traffic patterns ("shapes"). Each connects its clients, and returns a function to start them.

The traffic is a closed loop, so it runs at the highest rate that the broker sustains.
"""

from collections import deque
from collections.abc import Callable
from typing import Final

from interop.bench.fleet.load import Client, Fleet

type Start = Callable[[], None]

AWAKE: Final = 50
WAKES_MAX: Final = 12_000
"""Each wake leaves a port of the loopback interface in TIME_WAIT."""


def reporting(fleet: Fleet, devices: int, *, retain: bool = False, qos: int = 1) -> Start:
    """Each device sends its next report when the last one has arrived."""
    publishers = fleet.connect("device", devices)

    def report(device: int, _sent_s: float = 0) -> None:
        if fleet.is_running:
            publishers[device].publish(b"f/%d/up" % device, device, retain=retain, qos=qos)

    def start() -> None:
        for device in range(devices):
            report(device)

    fleet.on_message = report
    return start


def p2p(fleet: Fleet, devices: int) -> Start:
    """Each device has a topic and a subscriber of its own."""
    fleet.connect("reader", devices, "f/{n}/+")
    return reporting(fleet, devices)


def fanin(fleet: Fleet, devices: int) -> Start:
    """All devices report to five members of a shared subscription."""
    fleet.connect("backend", 5, "$share/g/f/#")
    return reporting(fleet, devices)


def fanout(fleet: Fleet, devices: int) -> Start:
    """One message goes to all devices; the next follows when all have it."""
    fleet.connect("device", devices, "f/all")
    (backend,) = fleet.connect("backend", 1)
    fleet.receivers = devices

    def broadcast(*_: float) -> None:
        if fleet.is_running and not fleet.undelivered:
            backend.publish(b"f/all")

    fleet.on_message = broadcast
    return broadcast


def state(fleet: Fleet, devices: int) -> Start:
    """All devices report retained states to one backend."""
    fleet.connect("backend", 1, "f/#")
    return reporting(fleet, devices, retain=True)


def telemetry(fleet: Fleet, devices: int) -> Start:
    """All devices report to one backend with QoS 0."""
    fleet.connect("backend", 1, "f/#")
    return reporting(fleet, devices, qos=0)


def wake(fleet: Fleet, devices: int, awake_max: int = AWAKE) -> Start:
    """Some at a time, devices resume, subscribe again, report once and disconnect."""
    (backend,) = fleet.connect("backend", 1, "f/+/up")
    for client in fleet.connect("device", devices, "f/{n}/cmd"):
        client.leave()
    # the broker is done with these disconnects when it has answered a CONNECT behind them
    fleet.connect("last", 1)
    asleep = deque(range(devices))
    awake: dict[Client, int] = {}

    def wake_more() -> None:
        while fleet.is_running and asleep and len(awake) < awake_max:
            device = asleep.popleft()
            client = Client(fleet, f"device{device}", f"f/{device}/cmd")
            client.publish(b"f/%d/up" % device)
            awake[client] = device
            fleet.is_running = fleet.published < WAKES_MAX

    def sleep(client: Client) -> None:
        client.leave()
        asleep.append(awake.pop(client))
        if fleet.tls is not None:  # a read takes one record, and the backend gets many
            backend.read()
        wake_more()

    fleet.on_answered = sleep
    return wake_more


SHAPES: Final[dict[str, Callable[[Fleet, int], Start]]] = {
    shape.__name__: shape for shape in (p2p, fanin, fanout, state, telemetry, wake)
}
