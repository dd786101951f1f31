"""`wss://` and nginx with a real Chromium, on a machine that has a client certificate."""

import asyncio
import os
from pathlib import Path

import pytest
from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from broker_ext.wire import Connack, Connect, encode
from tests.broker_ext.access.deployment import (
    TLS,
    client_context,
    deployed,
    dial,
    output_of,
    program,
    read,
    write,
)
from tests.broker_ext.access.nginx import behind_nginx
from tests.broker_ext.admin.dashboard import Page
from tests.support.manual import blocks, sh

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


def unlocked(browser, url):
    """Open the dashboard, and enter the token."""
    page = Page(browser)
    browser.get(url)
    page.type("token", read("amqtt-durable-data/admin.token").strip())
    return page


async def connect_device(nginx):
    device = await dial(nginx.ports[8883], client_context(), source="127.0.0.7")
    assert (await device.connect(b"device-7", user=b"meter", password=b"pw")).reason == 0
    return device


async def test_nginx_runs_as_the_manual_prints_it(browser):
    async with behind_nginx() as (_, nginx):
        device = await connect_device(nginx)

        def look():
            url = nginx.localized("wss://localhost:443/mqtt")
            connect = list(encode(Connect(4, b"page", username=b"meter", password=b"pw")))
            answer = browser.execute_async_script(CONNECT, url, connect)
            assert bytes(answer) == encode(Connack(False))
            page = unlocked(browser, nginx.dashboard.removesuffix("/"))
            page.click("device-7")
            page.shows("127.0.0.7", "dialog[open]")
            errors = [line["message"] for line in browser.get_log("browser")]
            assert [error for error in errors if "status of 401" not in error] == []
            browser.get(f"{nginx.dashboard}page/index.html#users")
            page.shows("meter", "main.users")
            (health_check,) = blocks("proxies", "sh")
            sh(nginx.localized(health_check))

        await asyncio.to_thread(look)
        status, _ = await nginx.ask("sessions", Host="localhost")
        assert status == 401
        await device.disconnect()


@pytest.mark.parametrize(
    ("changes", "headline", "action_error"),
    [
        pytest.param(
            {"$http_host": "broker.example", "behind_proxy: true": "", "X-Forwarded-For": "X-A"},
            "Access is refused: without the token or behind_proxy, Host must be",
            "cross-origin requests are not allowed",
            id="the broker refuses",
        ),
        pytest.param(
            {"$http_host;": "$http_host; location ~ /(updates|api/) { deny all; }"},
            "Access is refused: a proxy answered with HTTP 403.",
            "a proxy answered with HTTP 403",
            id="nginx refuses",
        ),
        pytest.param(
            {"$http_host;": "$http_host; location ~ /(updates|api/) { return 502; }"},
            "The broker is not responding.",
            "a proxy answered with HTTP 502",
            id="the broker is down",
        ),
    ],
)
async def test_the_dashboard_tells_a_refusal_from_an_outage(
    browser, changes, headline, action_error
):
    page = Page(browser)
    async with behind_nginx(changes) as (_, nginx):
        await asyncio.to_thread(browser.get, f"{nginx.dashboard}#session/device-7")
        await asyncio.to_thread(page.shows, headline, ".verdict")
        await asyncio.to_thread(page.shows, action_error, "dialog[open]")


async def test_a_token_is_not_sent_to_the_dashboard_under_another_path(browser):
    other = "location /other/ { proxy_pass http://127.0.0.1:8080/; }"
    async with behind_nginx({"location /broker/": f"{other} location /broker/"}) as (_, nginx):

        def look():
            page = unlocked(browser, nginx.dashboard)
            page.shows("There are none yet.")
            browser.get(f"{nginx.dashboard}../other/")
            page.shows("Admin token required", ".token")

        await asyncio.to_thread(look)


async def test_one_prompt_for_the_token_serves_a_linked_session_and_the_updates(browser):
    async with behind_nginx() as (_, nginx):
        device = await connect_device(nginx)
        page = await asyncio.to_thread(unlocked, browser, f"{nginx.dashboard}#session/device-7")
        await asyncio.to_thread(page.shows, "127.0.0.7", "dialog[open]")
        await asyncio.to_thread(page.shows, "1 connection", ".need")
        await device.disconnect()
