"""How clients are accepted, on both event loops."""

import asyncio
import errno
import socket
from pathlib import Path
from typing import Any

import pytest

from broker_ext.listeners import acceptor
from broker_ext.listeners.acceptor import Acceptor
from tests.broker_ext.plugin.transports import TCP
from tests.support.amqtt_broker import running
from tests.support.certificates import Certificate
from tests.support.mqtt import open_connection
from tests.support.ports import HOST
from tests.support.waiting import until


class FailingSocket(socket.socket):
    """A listening socket of a process whose first ``accept`` fails."""

    was_asked = False
    error = errno.EMFILE, "Too many open files"

    def _accept(self) -> tuple[int, Any]:
        if not self.was_asked:
            self.was_asked = True
            raise OSError(*self.error)
        return super()._accept()


async def test_an_accepted_socket_sends_small_packets_immediately() -> None:
    accepted: asyncio.Queue[socket.socket] = asyncio.Queue()
    listening = socket.create_server((HOST, 0))
    opened = Acceptor([listening], accepted.put)
    _, writer = await open_connection(listening.getsockname()[1])
    with await asyncio.wait_for(accepted.get(), 30) as client:
        assert client.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    writer.close()
    opened.close()


async def test_a_client_that_cannot_be_accepted_now_is_accepted_later(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(acceptor, "RETRY_S", 0.01)
    met: asyncio.Future[socket.socket] = asyncio.get_running_loop().create_future()

    async def welcome(client: socket.socket) -> None:
        met.set_result(client)

    at = FailingSocket(socket.AF_INET)
    at.bind((HOST, 0))
    opened = Acceptor([at], welcome)
    _, writer = await open_connection(at.getsockname()[1])
    (await asyncio.wait_for(met, 30)).close()
    assert "no client can be accepted: [Errno 24] Too many open files" in caplog.text
    writer.close()
    opened.close()
    await opened.wait_closed()


async def test_a_client_that_has_reset_does_not_pause_the_listener(caplog):
    accepted = asyncio.Queue()
    at = FailingSocket(socket.AF_INET)
    at.error = errno.ENOTCONN, "Socket is not connected"
    at.bind((HOST, 0))
    opened = Acceptor([at], accepted.put)
    with socket.create_connection(at.getsockname()):
        (await asyncio.wait_for(accepted.get(), 30)).close()
    opened.close()
    await opened.wait_closed()
    assert "no client can be accepted" not in caplog.text


async def test_an_unfinished_tls_handshake_times_out(
    tmp_path: Path, certificate: Certificate
) -> None:
    tls = {"ssl": True, "certfile": certificate.certfile, "keyfile": certificate.keyfile}
    listeners = {"default": {**TCP, **tls}}
    async with running(tmp_path, listeners=listeners, options={"connect_timeout": 0.1}) as broker:
        reader, writer = await open_connection(broker.port())
        assert await asyncio.wait_for(reader.read(), 30) == b""
        writer.close()
        await until(lambda: not broker.broker._servers["default"].conn_count)
