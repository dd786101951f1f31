"""A paho device that fetches its commands over one bad link after another."""

import itertools
import time
from contextlib import suppress

from interop.support.links import SERVER_ADDRESS, Host, link
from tests.support.device import Device

COMMAND_BYTES = 200


def commands(count):
    """Return that many different payloads."""
    return [str(number).ljust(COMMAND_BYTES).encode() for number in range(count)]


class RoamingDevice(Device):
    """A device with TLS. The context ``tls`` must not check the host name."""

    def __init__(self, port, client_id, tls, qos):
        super().__init__(port, client_id)
        self.topic = f"cmd/{client_id}"
        self.qos = qos
        self.paho.tls_set_context(tls)

    def create_session(self):
        """Subscribe and disconnect. Call this method on the broker's host."""
        with self:
            self.subscribe(self.topic, qos=self.qos)

    def roam(self, server, quality, *, seconds, seed, until=lambda: False):
        """Receive on a host of the device's own, for ``seconds`` or until ``until()`` is true.

        When a link breaks, the device notices immediately, and reconnects over a new link.
        """
        ends_s = time.monotonic() + seconds
        self.paho.connect_timeout = quality.life_s
        with Host() as host:
            for number in itertools.count():
                with link(server, host, quality, f"{seed} {self.client_id} {number}") as breaks_s:
                    host.call(self._receive, min(breaks_s, ends_s), until)
                if connection := self.paho.socket():
                    connection.close()
                if until() or time.monotonic() >= ends_s:
                    return

    def _receive(self, ends_s, until):
        with suppress(OSError):  # the link can break during a handshake
            self.paho.connect(SERVER_ADDRESS, self.port)
            while (left_s := ends_s - time.monotonic()) > 0 and self.paho.socket() and not until():
                self.paho.loop(left_s)
