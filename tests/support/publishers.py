"""Publishers for a broker process: one message at a time, or a flood."""

import contextlib
import socket
import threading

from broker_ext.wire import Connack, Connect, Decoder, Puback, Publish, encode
from tests.support.device import Device
from tests.support.processes import Serving
from tests.support.waiting import REPLY_TIMEOUT_S

QOS_1 = 0x02


def publish(broker: Serving, topic: str, *payloads: bytes) -> None:
    """Publish at QoS 1, each after the acknowledgement of the one before."""
    with Device(broker.port, "publisher") as publisher:
        publisher.deliver(topic, *payloads)


class Flood(threading.Thread):
    """A raw client that publishes at QoS 1 as fast as the broker acknowledges.

    The payloads are the numbers 1, 2, 3, ..., padded with ``ballast_bytes``.

    acked: the number of PUBACKs so far.
    pause_s: a pause after each burst, for tests that have to read all messages later.
    """

    WINDOW = 200

    def __init__(
        self, broker: Serving, topic: bytes, *, ballast_bytes: int = 200, pause_s: float = 0.0
    ) -> None:
        super().__init__(daemon=True)
        self._socket = broker.connect()
        self._topic = topic
        self._ballast = b"." * ballast_bytes
        self._pause_s = pause_s
        self._is_over = threading.Event()
        self._enough = threading.Condition()
        self.acked = 0
        self.error: BaseException | None = None

    def run(self) -> None:
        decoder = Decoder(server=False)
        sent = 0
        self._socket.sendall(encode(Connect(4, b"flood")))
        try:
            while not self._is_over.is_set():
                for packet in decoder.feed(self._socket.recv(65536)):
                    if isinstance(packet, Connack):
                        continue
                    assert isinstance(packet, Puback)
                    self.acked += 1
                with self._enough:
                    self._enough.notify_all()
                out = []
                while sent - self.acked < self.WINDOW:
                    sent += 1
                    payload = b"%d " % sent + self._ballast
                    out.append(encode(Publish(QOS_1, self._topic, sent % 60_000 + 1, payload)))
                self._socket.sendall(b"".join(out))
                self._is_over.wait(self._pause_s)
        except (OSError, AssertionError) as error:
            self.error = error
        finally:
            self._socket.close()

    def wait_for(self, count: int) -> None:
        """Wait until so many are acknowledged."""
        with self._enough:
            assert self._enough.wait_for(lambda: self.acked >= count, REPLY_TIMEOUT_S), self.error

    def stop(self) -> None:
        self._is_over.set()
        self.join(REPLY_TIMEOUT_S)
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
