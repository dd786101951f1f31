"""The fleet: paho clients with TLS and persistent sessions, which one thread drives."""

import selectors
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

import paho.mqtt.client as mqtt

from interop.bench.client import AT_ONCE
from interop.bench.processes import Failed
from interop.bench.week.deployment import Deployment
from interop.bench.week.history import DEVICES, INTERVAL_MS, SLEEPER, reading

TIMEOUT_S: Final = 60.0
FIRST_NUMBER: Final = 10**12
"""The numbers of live readings are above those of the history."""


@dataclass(slots=True)
class SentReading:
    """A reading, with the monotonic time of its PUBLISH and the wait for its PUBACK."""

    sent_s: float
    wait_s: float | None = None


def _read(client: Any) -> None:
    """Handle all packets that have arrived, also those that TLS has buffered."""
    client.loop_read()
    while client.socket() is not None and client.socket().pending():
        client.loop_read()


def _read_until(client: Any, is_done: Callable[[], object]) -> None:
    # paho's own loop uses select, which cannot handle this many sockets.
    with selectors.DefaultSelector() as selector:
        selector.register(client.socket(), selectors.EVENT_READ)
        while not is_done():
            if client.socket() is None or not selector.select(TIMEOUT_S):
                raise Failed(f"{client.username} has got no answer")
            _read(client)


class Devices:
    """Publishes the fleet's readings in turns, from ``start`` until ``stop``."""

    def __init__(self, deployment: Deployment) -> None:
        self.interval_s = INTERVAL_MS / 1000
        self.sent: list[SentReading] = []
        self._deployment = deployment
        self._clients: list[Any] = []
        self._in_flight: dict[tuple[object, int], SentReading] = {}
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._drive)

    def _connect(self, name: str) -> Any:
        client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, name, clean_session=False)
        client.username_pw_set(name, self._deployment.passwords[name])
        client.tls_set_context(self._deployment.tls)
        client.on_publish = self._acknowledged
        client.on_message = lambda _client, _userdata, message: client.user_data_set(message)
        client.connect("127.0.0.1", self._deployment.port, keepalive=600)
        _read_until(client, client.is_connected)
        return client

    def start(self) -> None:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            self._clients += pool.map(self._connect, DEVICES)
        self._thread.start()

    def wake_sleeper(self) -> None:
        """Fetch the command that has waited for a week."""
        client = self._connect(SLEEPER)
        _read_until(client, client.user_data_get)
        client.disconnect()

    def _acknowledged(self, client: object, _userdata: object, packet_id: int, *_: object) -> None:
        sent = self._in_flight.pop((client, packet_id))
        sent.wait_s = time.monotonic() - sent.sent_s

    def _drive(self) -> None:
        with selectors.DefaultSelector() as selector:
            for client in self._clients:
                selector.register(client.socket(), selectors.EVENT_READ, client)
            due_s = time.monotonic()
            while not self._stopping.is_set():
                if time.monotonic() >= due_s:
                    self._publish()
                    due_s += self.interval_s
                for key, _ in selector.select(max(due_s - time.monotonic(), 0)):
                    _read(key.data)

    def _publish(self) -> None:
        number, sent = len(self.sent), SentReading(time.monotonic())
        client = self._clients[number % len(self._clients)]
        message = client.publish(f"sensors/{client.username}", reading(FIRST_NUMBER + number), 1)
        self._in_flight[client, message.mid] = sent
        self.sent.append(sent)

    def waits_s(self, since_s: float) -> list[float]:
        """Wait for the PUBACKs of all readings since a time, and return the sorted waits."""
        readings = [one for one in self.sent if one.sent_s >= since_s]
        ends_s = time.monotonic() + TIMEOUT_S
        while any(one.wait_s is None for one in readings):
            if time.monotonic() > ends_s:
                raise Failed("a reading has got no PUBACK")
            time.sleep(0.01)
        return sorted(one.wait_s or 0.0 for one in readings)

    def stop(self) -> None:
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()
        while self._clients:
            self._clients.pop().disconnect()
