"""Notifies systemd of a service's state, as sd_notify(3) describes."""

import asyncio
import contextlib
import os
import socket


def notify(*assignments: str) -> None:
    """Send assignments such as ``READY=1`` to systemd, if it has set NOTIFY_SOCKET."""
    path = os.environ.get("NOTIFY_SOCKET", "")
    if not path:
        return
    if path.startswith("@"):
        path = f"\0{path[1:]}"  # unix(7): an abstract address
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as to:
        to.setblocking(False)
        to.sendto("\n".join(assignments).encode(), path)


def watchdog_s() -> float:
    """Return the interval of systemd's watchdog, or 0 if there is no watchdog."""
    return int(os.environ.get("WATCHDOG_USEC", "0")) / 1_000_000


async def stay_alive() -> None:
    """Notify systemd's watchdog twice per interval, for as long as the event loop runs."""
    while interval_s := watchdog_s():
        notify("WATCHDOG=1")
        await asyncio.sleep(interval_s / 2)
