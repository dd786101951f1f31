"""What lies between a program and its broker. Everything listens on loopback."""

import http.server
import json
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress
from urllib.parse import urlsplit


class Relay:
    """Forwards TCP to a URL. While ``up`` or ``down`` is cleared, bytes and closes wait.

    first_answers: the next connections get one of these each, and are closed.
    ends: the program's and the broker's socket of each forwarded connection.
    held: the bytes that have had to wait.
    """

    def __init__(self, url):
        self.up, self.down = threading.Event(), threading.Event()
        self.first_answers, self.ends, self.held = [], [], bytearray()
        self.heal()
        self._target, self._threads = ("127.0.0.1", urlsplit(url).port), []
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self._is_closing = False
        self.url = f"{url.rpartition(':')[0]}:{self._listener.getsockname()[1]}"
        self._run(self._accept)

    def _run(self, function, *arguments):
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        self._threads.append(thread)

    def _accept(self):
        while True:
            near, _ = self._listener.accept()
            if self._is_closing:
                near.close()
                return
            if self.first_answers:
                with near:
                    near.recv(65_536)
                    near.sendall(self.first_answers.pop(0))
                continue
            self.ends.append((near, far := socket.create_connection(self._target)))
            self._run(self._copy, near, far, self.up)
            self._run(self._copy, far, near, self.down)

    def _copy(self, source, target, is_open):
        with suppress(OSError):
            while data := source.recv(65_536):
                if not is_open.is_set():
                    self.held += data
                is_open.wait()
                target.sendall(data)
        is_open.wait()
        end(target)

    def partition(self):
        self.up.clear()
        self.down.clear()

    def heal(self):
        self.up.set()
        self.down.set()

    def cut(self):
        """End all connections. The bytes that wait are lost."""
        for pair in self.ends.copy():
            end(*pair)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self._is_closing = True
        socket.create_connection(self._listener.getsockname()).close()
        self._threads[0].join()
        self._listener.close()
        self.cut()
        self.heal()
        for thread in self._threads:
            thread.join()
        for near, far in self.ends:
            near.close()
            far.close()


def end(*sockets):
    for one in sockets:
        with suppress(OSError):
            one.shutdown(socket.SHUT_RDWR)


@contextmanager
def answering(status, message=None):
    """Yield an HTTP server whose ``requests`` all get one status. A message makes it a broker's."""

    class Page(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            server.requests.append(self.headers)
            body = json.dumps({"error": {"message": message}}).encode() if message else b""
            self.send_response_only(status)
            self.send_header("Location", "/other")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)
            self.close_connection = True

    with http.server.HTTPServer(("127.0.0.1", 0), Page) as server:
        server.requests, server.url = [], f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def silent_port():
    """Yield a port that drops each SYN, as a firewall does, because its backlog is full."""
    with ExitStack() as stack:
        address = stack.enter_context(
            socket.create_server(("127.0.0.1", 0), backlog=0)
        ).getsockname()
        stack.enter_context(socket.create_connection(address))
        yield address[1]
