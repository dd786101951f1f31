"""A webhook endpoint in a thread, and a publisher, for tests with a broker process."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x3c\x00\x01a"


class Hook(BaseHTTPRequestHandler):
    """Rejects a body that contains "poison" while ``server.strict`` is true."""

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"]))
        strict = self.server.strict  # type: ignore[attr-defined]
        self.server.bodies.append(body)  # type: ignore[attr-defined]
        if strict and b"poison" in body:
            self.send_response(422)
            self.end_headers()
            self.wfile.write(b"this is bad\nsee the manual")
        else:
            self.send_response(204)
            self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def receiving() -> Iterator[Any]:
    server: Any = ThreadingHTTPServer(("127.0.0.1", 0), Hook)
    server.strict, server.bodies = True, []
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def publish(broker: Any, *payloads: bytes) -> None:
    """Publish each payload to alerts/a with QoS 1, and wait for its PUBACK."""
    with broker.connect() as client:
        client.sendall(CONNECT)
        assert client.recv(4) == b"\x20\x02\x00\x00"
        for number, payload in enumerate(payloads, 1):
            body = b"\x00\x08alerts/a" + number.to_bytes(2, "big") + payload
            client.sendall(bytes([0x32, len(body)]) + body)
            assert client.recv(4) == b"\x40\x02" + number.to_bytes(2, "big")
