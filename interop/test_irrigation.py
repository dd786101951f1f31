"""`examples/irrigation/` runs as its page says: embedded, and attached with four workers."""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from interop.support.sqlite import rows
from tests.broker_ext.admin.conftest import chromium
from tests.broker_ext.admin.dashboard import Page
from tests.support.device import Device
from tests.support.manual import blocks, sh
from tests.support.ports import HOST, free_port, is_listening
from tests.support.processes import background, run
from tests.support.waiting import wait_until

__all__ = ["chromium"]

pytestmark = [pytest.mark.campaign, pytest.mark.unix_socket]

SAVE, EMBEDDED, PLAY_A_DEVICE, ATTACHED = blocks("irrigation", "sh")
SERVE, ATTACHED_APPLICATION = ATTACHED.splitlines()
DATA = Path("amqtt-durable-data")
TIMEOUT_S = 90


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)


class Site:
    """The example in the working directory, on free ports."""

    def __init__(self, stack, is_attached):
        self._stack, self.is_attached = stack, is_attached
        self.mqtt_port, self.http_port = free_port(), free_port()
        self.url = f"http://{HOST}:{self.http_port}"
        sh(SAVE.removesuffix("pytest\n"))
        config = Path("broker.yaml")
        text = config.read_text().replace("1883", str(self.mqtt_port))
        config.write_text(f"{text}    admin: false\n")
        if is_attached:
            self.start_broker()
        self.start_application()

    def _start(self, line):
        command, log = ["sh", "-c", f"exec env {line}"], self._stack.enter_context(_log())
        process = background(command, stdout=log, stderr=log, start_new_session=True)
        process = self._stack.enter_context(process)
        self._stack.callback(kill, process)
        return process

    def start_broker(self):
        self.broker = self._start(SERVE)
        wait_until(lambda: is_listening(self.mqtt_port), timeout_s=TIMEOUT_S)

    def start_application(self):
        """Start without a graceful timeout, which would hide a stream that does not end."""
        line = (ATTACHED_APPLICATION if self.is_attached else EMBEDDED).strip()
        line = line.removesuffix(" --timeout-graceful-shutdown 5")
        ready = "Application startup complete"
        expected = _logged().count(ready) + (4 if self.is_attached else 1)
        self.application = self._start(f"{line} --port {self.http_port} --no-access-log")
        wait_until(lambda: _logged().count(ready) >= expected, timeout_s=TIMEOUT_S)
        wait_until(lambda: is_listening(self.http_port), timeout_s=TIMEOUT_S)

    def request(self, path, method="GET"):
        return urlopen(Request(self.url + path, method=method), timeout=TIMEOUT_S)  # noqa: S310

    @contextmanager
    def stream(self):
        """Yield the readings of each event, once the stream has subscribed."""
        with self.request("/live") as response:
            lines = (line for line in response if line.startswith(b"data:"))
            events = (json.loads(line.removeprefix(b"data:"))["readings"] for line in lines)
            assert next(events) == {}
            yield events

    def measure(self, name, moisture, *, age_s=0, retain=False):
        payload = json.dumps({"moisture": moisture, "measured": time.time() - age_s})
        with Device(self.mqtt_port, "sensor", clean=True) as device:
            packet_id = device.publish(f"sensors/{name}", payload, retain=retain)
            wait_until(lambda: packet_id in device.acknowledged)


def _log():
    return Path("log").open("a")


def _logged():
    with suppress(FileNotFoundError):
        return Path("log").read_text()
    return ""


def kill(process):
    """Kill a process with its workers."""
    if process.returncode is None:  # or the id may belong to another group by now
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture(params=["embedded", "attached"])
def site(request):
    with ExitStack() as stack:
        stack.callback(lambda: print(_logged()))
        yield Site(stack, is_attached=request.param == "attached")
    assert "Traceback" not in _logged()


def test_its_own_tests_pass_and_its_types_are_complete():
    sh(SAVE)
    assert not DATA.exists()
    pytest.importorskip("mypy")
    subprocess.run([sys.executable, "-m", "mypy", "--strict", "web.py"], check=True)


def test_the_page_recovers_and_shows_no_old_reading_as_live(site, chromium):
    page = Page(chromium)

    def shows(expected):
        wait_until(
            lambda: {row[0]: (row[1], row[3]) for row in page.rows("table")} == expected,
            f"the page does not show {expected}",
        )

    def recovers(moisture):
        page.shows("Connected", "#stream")
        shows({"<b>": ("20 %", "stored"), "roses": (f"{moisture - 1} %", "stored")})
        site.measure("roses", moisture)
        shows({"<b>": ("20 %", "stored"), "roses": (f"{moisture} %", "live")})

    site.measure("roses", 30, retain=True)
    chromium.get(site.url)
    try:
        page.shows("Connected", "#stream")
        site.measure("<b>", 20, age_s=3600)
        recovers(31)

        site.application.terminate()
        site.application.wait(TIMEOUT_S)
        page.shows("Connecting", "#stream")
        page.lacks("live", "table")
        site.start_application()
        recovers(32)

        kill(site.application)
        page.shows("Connecting", "#stream")
        site.start_application()
        recovers(33)

        if site.is_attached:
            kill(site.broker)
            page.shows("Connecting", "#stream")
            with pytest.raises(HTTPError, match="503") as refusal:
                site.request("/devices/roses/open?minutes=1", "POST")
            refusal.value.close()
            site.start_broker()
            recovers(34)

        with Device(site.mqtt_port, "roses") as valve:
            valve.subscribe("cmd/roses")
            names = [row[0] for row in page.rows("table")]  # in the order of their first listing
            page.click("Open for 2 minutes", f"tbody tr:nth-child({names.index('roses') + 1})")
            assert valve.take(1) == [b"open"]
            page.shows("roses: ", "#result")
    finally:
        chromium.get("about:blank")


def test_streams_get_only_live_readings_also_during_a_replay(site):
    sh(PLAY_A_DEVICE.replace("qos=1", f"qos=1, port={site.mqtt_port}"))
    wait_until(lambda: rows("irrigation.db", "SELECT 1 FROM readings"))
    with ExitStack() as stack:
        streams = [stack.enter_context(site.stream()) for _ in range(12)]
        assert "1 handled" in run("replay", "readings", "--since", "1h", "--partial").out
        site.measure("lawn", 40)
        for events in streams:
            assert list(next(filter(None, events))) == ["lawn"]
    assert rows("irrigation.db", "SELECT count(*) FROM readings WHERE device = 'roses'") == [(1,)]


@pytest.mark.parametrize("site", ["embedded"], indirect=True)
def test_a_database_that_is_newer_than_a_device_lists_the_device(site):
    def listed():
        with site.request("/devices") as response:
            return [(one["name"], one["moisture"], one["is_silent"]) for one in json.load(response)]

    site.measure("roses", 30)
    wait_until(lambda: rows("irrigation.db", "SELECT 1 FROM devices") and listed()[0][1])
    site.application.terminate()
    site.application.wait(TIMEOUT_S)
    Path("irrigation.db").unlink()
    sh("python database.py")
    site.start_application()
    site.measure("roses", 31)
    wait_until(lambda: listed() == [("roses", 31, False)])


@pytest.mark.nightly
def test_a_valve_closes_after_a_kill(site):
    """This test waits for a real minute."""
    with Device(site.mqtt_port, "roses", reconnects=True) as valve:
        valve.subscribe("cmd/roses")
        site.request("/devices/roses/open?minutes=1", "POST").close()
        wait_until(lambda: valve.payloads == [b"open"])
        kill(site.application)
        if not site.is_attached:
            site.start_application()
        wait_until(lambda: b"close" in valve.payloads, timeout_s=2 * TIMEOUT_S)
        assert valve.payloads[-1] == b"close"
