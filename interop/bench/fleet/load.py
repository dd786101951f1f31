"""Thousands of MQTT 3.1.1 clients on one selector, cheap enough to measure a broker in C.

Every packet has a Remaining Length of one byte, and every message QoS 1 or 0.
"""

import os
import resource
import selectors
import socket
import ssl
import time
from collections.abc import Callable
from struct import Struct
from typing import Final, cast

from broker_ext.wire import DISCONNECT, PUBACK_HEAD, Connect, encode, publish_head, two_bytes
from interop.bench.client import HOST, USER, Lost, subscribe_packet
from interop.bench.packets import PACKET_IDS

PAYLOAD_BYTES: Final = 64
TIMEOUT_S: Final = 90.0
KEEP_ALIVE_S: Final = 3600
CONNECTING_MAX: Final = 80
"""Below the listen backlog of the brokers."""

_STAMP: Final = Struct(">IId")
"""A payload begins with its device, its number in the run, and the time at which it was sent."""
_CONNACK, _PUBLISH, _PUBACK, _SUBACK = 2, 3, 4, 9


class Client:
    """One connection of a persistent session.

    dialled: a socket from ``Fleet.dial``. With None, the client dials.
        A TLS handshake holds up no other client.
    answers_due: how many of CONNACK, SUBACK and PUBACKs are missing.
    """

    def __init__(
        self,
        fleet: Fleet,
        client_id: str,
        topic_filter: str = "",
        *,
        dialled: socket.socket | None = None,
    ) -> None:
        self._fleet = fleet
        self._client_id = client_id
        self._rest = b""
        self._sent = 0
        self._unsent: list[bytes] | None = None
        """Packets that wait for the TLS handshake, None = none is under way."""
        self.answers_due = 0
        self._socket = dialled or fleet.dial(client_id)
        fleet.selector.register(self._socket, selectors.EVENT_READ, self)
        if isinstance(self._socket, ssl.SSLSocket):
            self._unsent = []
            self._shake_hands(self._socket)
        hello = encode(Connect(4, client_id.encode(), False, KEEP_ALIVE_S, username=USER))
        if topic_filter:
            self._ask(hello + subscribe_packet(topic_filter, 1), answers=2)
        else:
            self._ask(hello)

    def _shake_hands(self, connection: ssl.SSLSocket) -> None:
        """Go on with the handshake. Raises Lost if the broker does not resume a TLS session."""
        try:
            connection.do_handshake()
        except ssl.SSLWantReadError:
            return
        if self._fleet.tls_sessions.pop(self._client_id, None) and not connection.session_reused:
            raise Lost(f"the TLS session of {self._client_id} was not resumed")
        unsent, self._unsent = self._unsent, None
        if unsent:
            connection.sendall(b"".join(unsent))

    def _ask(self, data: bytes, answers: int = 1) -> None:
        self.answers_due += answers
        self._fleet.answers_due += answers
        if self._unsent is None:
            self._socket.sendall(data)
        else:
            self._unsent.append(data)

    def publish(self, topic: bytes, device: int = 0, *, retain: bool = False, qos: int = 1) -> None:
        fleet = self._fleet
        fleet.published += 1
        fleet.undelivered[fleet.published] = fleet.receivers
        stamp = _STAMP.pack(device, fleet.published, time.monotonic())
        noise = os.urandom(PAYLOAD_BYTES - _STAMP.size)
        self.publish_payload(topic, stamp + noise, retain=retain, qos=qos)

    def publish_payload(self, topic: bytes, payload: bytes, *, retain: bool, qos: int = 1) -> None:
        """Publish a message that no client of the fleet receives, or that has its stamp."""
        self._sent += 1
        head = publish_head(0x30 | qos << 1 | retain, topic, 2 * qos + len(payload))
        packet_id = two_bytes(self._sent % PACKET_IDS + 1) if qos else b""
        self._ask(head + packet_id + payload, answers=qos)

    def read(self) -> None:
        """Handle what has arrived, and acknowledge its messages. Raises Lost."""
        if self._unsent is not None:
            self._shake_hands(cast("ssl.SSLSocket", self._socket))
            return
        try:
            chunk = self._socket.recv(1 << 16)
        except ssl.SSLWantReadError:  # a session ticket, or part of a record
            return
        if not chunk:
            raise Lost(f"the broker closed {self._client_id}")
        data, at = self._rest + chunk, 0
        acknowledgements, stamps = [], []
        was_waiting = self.answers_due
        while at + 2 <= len(data) and (end := at + 2 + data[at + 1]) <= len(data):
            if data[at] >> 4 == _PUBLISH:
                payload = end - PAYLOAD_BYTES
                if data[at] & 6:
                    acknowledgements.append(PUBACK_HEAD + data[payload - 2 : payload])
                stamps.append(_STAMP.unpack_from(data, payload))
            else:
                self._answered(data[at:end])
            at = end
        self._rest = data[at:]
        if acknowledgements:
            self._socket.sendall(b"".join(acknowledgements))
        for stamp in stamps:
            self._fleet.arrived(*stamp)
        if was_waiting and not self.answers_due:
            self._fleet.on_answered(self)

    def _answered(self, packet: bytes) -> None:
        kind = packet[0] >> 4
        if kind != _PUBACK and (kind, packet[-1]) not in ((_CONNACK, 0), (_SUBACK, 1)):
            raise Lost(f"{self._client_id} was refused: {packet.hex()}")
        if kind == _CONNACK:
            if self._client_id in self._fleet.sessions and not packet[2]:
                raise Lost(f"the session of {self._client_id} was reset")
            self._fleet.sessions.add(self._client_id)
        self.answers_due -= 1
        self._fleet.answers_due -= 1

    def leave(self) -> None:
        if self._fleet.resumes_tls and isinstance(self._socket, ssl.SSLSocket):
            self._fleet.tls_sessions[self._client_id] = self._socket.session
        self._socket.sendall(DISCONNECT)
        self.close()

    def close(self) -> None:
        self._fleet.selector.unregister(self._socket)
        self._socket.close()


class Fleet:
    """The clients of one run, and the account of their messages.

    resumes_tls: a client that returns resumes its TLS session.
    receivers: how many clients get each message.
    undelivered: for each message, how many clients are still without it.
    on_message: is called with the device and the time of sending.
    on_answered: is called with a client that has all its answers.
    """

    def __init__(
        self, port: int, tls: ssl.SSLContext | None = None, *, resumes_tls: bool = False
    ) -> None:
        self.port = port
        self.tls = tls
        self.resumes_tls = resumes_tls
        self.tls_sessions: dict[str, ssl.SSLSession | None] = {}
        self.selector = selectors.DefaultSelector()
        self.sessions: set[str] = set()
        self.receivers = 1
        self.undelivered: dict[int, int] = {}
        self.answers_due = self.published = self.delivered = self.duplicates = 0
        self.is_running = True
        self.on_message: Callable[[int, float], None] = lambda *_: None
        self.on_answered: Callable[[Client], None] = lambda _: None

    def port_of(self, client_id: str) -> int:
        """Return the port that a client dials."""
        del client_id
        return self.port

    def dial(self, client_id: str = "") -> socket.socket:
        """Open a connection, without its TLS handshake."""
        connection = socket.create_connection((HOST, self.port_of(client_id)), timeout=TIMEOUT_S)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.tls is not None:
            connection = self.tls.wrap_socket(
                connection,
                server_hostname=HOST,
                session=self.tls_sessions.get(client_id),
                do_handshake_on_connect=False,
            )
        connection.setblocking(False)
        return connection

    def connect(self, prefix: str, count: int, topic_filter: str = "") -> list[Client]:
        """Connect clients and wait for their answers. ``{n}`` in the filter is their number."""
        clients = []
        for n in range(count):
            clients.append(Client(self, f"{prefix}{n}", topic_filter.format(n=n)))
            self.until(lambda: self.answers_due < CONNECTING_MAX)
        self.until(lambda: not self.answers_due)
        return clients

    def arrived(self, device: int, number: int, sent_s: float) -> None:
        waiting = self.undelivered.pop(number, 0)
        if not waiting:
            self.duplicates += 1
            return
        if waiting > 1:
            self.undelivered[number] = waiting - 1
        self.delivered += 1
        self.on_message(device, sent_s)

    def poll(self, timeout_s: float) -> None:
        for key, _ in self.selector.select(timeout_s):
            key.data.read()

    def until(self, is_done: Callable[[], bool]) -> None:
        """Handle packets until a condition holds. Raises Lost after TIMEOUT_S without delivery."""
        end_s, delivered = time.monotonic() + TIMEOUT_S, self.delivered
        while not is_done():
            if self.delivered != delivered:
                end_s, delivered = time.monotonic() + TIMEOUT_S, self.delivered
            elif time.monotonic() > end_s:
                raise Lost(f"{len(self.undelivered)} messages, {self.answers_due} answers missing")
            self.poll(0.05)

    def drain(self) -> None:
        """Stop publishing, and wait until everything has arrived. Raises Lost."""
        self.is_running = False
        self.until(lambda: not self.undelivered and not self.answers_due)

    def close(self) -> None:
        for key in list(self.selector.get_map().values()):
            key.data.close()
        self.selector.close()


def raise_file_limit() -> None:
    """Allow as many sockets as the system does, here and in the brokers that are started."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
