"""A stopped client raises its refusal at each call, without the frames of earlier calls.

Those frames would keep each call's payload, and a web server would log them at each request.
"""

import asyncio
import socket
import traceback
from functools import partial

import pytest
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from broker_ext.client import Commander, Follower, Refused
from tests.support.amqtt_broker import running
from tests.support.certificates import make_certificate
from tests.support.waiting import REPLY_TIMEOUT_S

pytestmark = pytest.mark.thorough


@pytest.fixture
async def untrusted(tmp_path):
    """Yield the arguments for a client that does not trust its broker's certificate."""
    certificate = make_certificate(tmp_path)
    files = {"certfile": certificate.certfile, "keyfile": certificate.keyfile}
    listeners = {"default": {"bind": "127.0.0.1:0", "ssl": True, **files}}
    client = Client(CallbackAPIVersion.VERSION2, "commander", protocol=MQTTProtocolVersion.MQTTv5)
    client.tls_set()
    async with running(tmp_path / "data", listeners=listeners) as broker:
        yield {"port": broker.port(), "client": client}


def frames_of(call):
    with pytest.raises(Refused, match="certificate is not trusted") as raised:
        call()
    return len(traceback.extract_tb(raised.tb))


def assert_adds_no_frames(call):
    frames_of(call)  # may wait for the refusal
    assert frames_of(call) == frames_of(call)


async def test_a_commander(tmp_path, untrusted):
    def program():
        with Commander(tmp_path / "commands.db", **untrusted) as commander:
            assert_adds_no_frames(partial(commander.outcome, "earlier", REPLY_TIMEOUT_S))
            assert_adds_no_frames(partial(commander.send, "lamp", "on"))

    # A command of an earlier run, because a refusal may come before the first ``send``.
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        earlier = Commander(tmp_path / "commands.db", port=closed.getsockname()[1])
        earlier.send("lamp", "on", id="earlier")
        earlier.close(timeout=0)
    await asyncio.to_thread(program)


async def test_a_follower(untrusted):
    await asyncio.to_thread(assert_adds_no_frames, partial(next, Follower("a", **untrusted)))
