"""Test hosts, and slow links between them that lose packets and break. Needs Linux and root.

Each host is a network namespace without a name, which the kernel removes with the host's last
thread or process. A host has routes only over its links, so no packet can reach another network.
TCP is the kernel's own. A thread delays the packets, because not every kernel has netem.
"""

import ctypes
import fcntl
import ipaddress
import itertools
import math
import os
import random
import select
import struct
import subprocess
import threading
import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

SERVER_ADDRESS = "10.78.0.1"
"""The address of the server, as its devices see it."""
QUEUE_BYTES = 32_000
"""The buffer in front of each direction of a link. A packet that finds it full is dropped."""

_CLONE_NEWNET = 0x40000000
_TUNSETIFF = 0x400454CA
_IFF_TUN = 0x0001
_IFF_NO_PI = 0x1000
_link_numbers = itertools.count(1)


@dataclass(frozen=True)
class Quality:
    """How bad a link is. The rate and the share of lost packets apply to each direction."""

    kbit: float
    round_trip_s: float
    loss: float
    life_s: float


POOR_CELLULAR = Quality(kbit=20, round_trip_s=2, loss=0.05, life_s=20)


class Host(ThreadPoolExecutor):
    """A thread in a new network namespace.

    The sockets, threads and processes that a submitted function creates belong to this host.
    """

    def __init__(self):
        super().__init__(max_workers=1)
        self.call(_enter_new_namespace)

    def call(self, function, *arguments):
        """Run a function on this host, and return its result."""
        return self.submit(function, *arguments).result()


def can_make_hosts():
    """Whether this process may create network namespaces and TUN devices, and has `ip`."""
    if not os.access("/dev/net/tun", os.W_OK):
        return False
    try:
        with Host():
            return True
    except OSError, subprocess.CalledProcessError:
        return False


@contextmanager
def link(server, device, quality, seed):
    """Join two hosts during a block, and yield the monotonic time at which the link breaks.

    A break is silent. Each link gives the device a new address, as a mobile network does.
    """
    number = next(_link_numbers)
    name, address = f"link{number}", ipaddress.ip_address(SERVER_ADDRESS) + number
    with ExitStack() as stack:
        near = stack.enter_context(server.call(_open_interface, name, SERVER_ADDRESS, address))
        far = stack.enter_context(device.call(_open_interface, name, address, SERVER_ADDRESS))
        directions = {
            near: _Direction(far, quality, f"{seed} down"),
            far: _Direction(near, quality, f"{seed} up"),
        }
        breaks_s = time.monotonic() + quality.life_s
        closed = threading.Event()
        relay = stack.enter_context(ThreadPoolExecutor(1))
        stack.callback(relay.submit(_relay, directions, breaks_s, closed).result)
        stack.callback(closed.set)
        yield breaks_s


class _Direction:
    """The packets that travel to one end of a link."""

    def __init__(self, target, quality, seed):
        self._target = target
        self._quality = quality
        self._random = random.Random(seed)  # noqa: S311 - no secret
        self._busy_until_s = 0.0
        self._packets = deque()

    @property
    def next_arrival_s(self):
        return self._packets[0][0] if self._packets else math.inf

    def send(self, packet):
        now_s = time.monotonic()
        bytes_per_s = self._quality.kbit * 1000 / 8
        wait_s = max(self._busy_until_s - now_s, 0)
        if wait_s * bytes_per_s > QUEUE_BYTES:
            return
        self._busy_until_s = now_s + wait_s + len(packet) / bytes_per_s
        if self._random.random() >= self._quality.loss:
            self._packets.append((self._busy_until_s + self._quality.round_trip_s / 2, packet))

    def deliver(self, now_s):
        while self.next_arrival_s <= now_s:
            self._target.write(self._packets.popleft()[1])


def _relay(directions, breaks_s, closed):
    while (now_s := time.monotonic()) < breaks_s and not closed.is_set():
        for direction in directions.values():
            direction.deliver(now_s)
        wait_s = min(direction.next_arrival_s for direction in directions.values()) - now_s
        for source in select.select(directions, [], [], min(wait_s, 0.2))[0]:
            directions[source].send(source.read(65_536))


def _enter_new_namespace():
    if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    _ip("link set lo up")


def _open_interface(name, address, peer):
    """Create a TUN device, which exists until the returned file is closed."""
    file = os.fdopen(os.open("/dev/net/tun", os.O_RDWR), "r+b", buffering=0)
    fcntl.ioctl(file, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TUN | _IFF_NO_PI))
    _ip(
        f"link set {name} up",
        f"address add {address} dev {name}",
        # The previous link's route remains while a starting child process still has its file.
        # CUBIC is Linux's default, which some machines change.
        f"route replace {peer} dev {name} congctl cubic",
    )
    return file


def _ip(*commands):
    subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
