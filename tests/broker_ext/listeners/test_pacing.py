"""``Pacer`` spreads the TLS handshakes of many clients over iterations of the event loop."""

import asyncio
import socket

import pytest

from broker_ext.listeners.pacing import PER_TURN, Pacer


async def test_the_pacer_serves_a_few_sockets_per_loop_iteration_newest_first():
    pacer, served = Pacer(), []

    async def client(number):
        ours, theirs = socket.socketpair()
        with ours, theirs:
            theirs.send(b"hello" if number else b"")
            await pacer.wait(ours, 60 if number else 0.1)
        served.append(number)

    silent, *others = [asyncio.ensure_future(client(number)) for number in range(100)]
    while len(served) < len(others):
        before = len(served)
        await asyncio.sleep(0)
        assert len(served) - before <= PER_TURN
    assert served == list(range(99, 0, -1))
    with pytest.raises(ConnectionAbortedError):
        await silent
