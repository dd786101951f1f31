"""`wss://` in a real Chromium, on a machine that has a client certificate."""

import asyncio
import os
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from broker_ext.wire import Connack, Connect, encode
from tests.broker_ext.access.deployment import TLS, deployed, output_of, program, write

pytestmark = pytest.mark.campaign

CONNECT = """
const [url, connect, done] = arguments;
const socket = new WebSocket(url, "mqtt");
socket.binaryType = "arraybuffer";
socket.onopen = () => socket.send(new Uint8Array(connect));
socket.onmessage = (event) => done([...new Uint8Array(event.data)]);
socket.onerror = () => done([]);
"""
ARGUMENTS = """
    --headless=new --disable-dev-shm-usage --disable-background-networking --no-first-run
    --disable-component-update --disable-sync
"""


@pytest.fixture
def browser(ca):
    """Chromium trusts the CA, and has a certificate from it."""
    ca.issue("employee")
    Path(".pki/nssdb").mkdir(parents=True)
    for name, words in (
        ("openssl", "pkcs12 -export -in employee.crt -inkey employee.key -out p12 -passout pass:p"),
        ("certutil", "-N --empty-password -d sql:.pki/nssdb"),
        ("certutil", "-A -n ca -t C,, -i ca.crt -d sql:.pki/nssdb"),
        ("pk12util", "-i p12 -W p -d sql:.pki/nssdb"),
    ):
        output_of(name, *words.split())
    options = webdriver.ChromeOptions()
    options.binary_location = program("chromium")
    for argument in ARGUMENTS.split():
        options.add_argument(argument)
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # its sandbox does not work for root
    service = Service(program("chromedriver"), env=os.environ | {"HOME": str(Path.cwd())})
    with webdriver.Chrome(options, service) as started:
        started.get(write("page.html", "<title>MQTT</title>").absolute().as_uri())
        yield started


async def test_chromium_connects_unless_the_listener_asks_for_a_certificate(browser):
    listeners = {"default": TLS | {"type": "ws"}, "asking": TLS | {"type": "ws"}}
    access = {"allow_anonymous": True, "listeners": {"asking": {"request_certificate": True}}}
    async with deployed(listeners, access) as broker:

        async def response_on(listener):
            url = f"wss://localhost:{broker.port(listener)}/mqtt"
            connect = list(encode(Connect(4, b"page")))
            return bytes(
                await asyncio.to_thread(browser.execute_async_script, CONNECT, url, connect)
            )

        assert await response_on("default") == encode(Connack(False))
        assert await response_on("asking") == b""
