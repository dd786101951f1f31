"""Renew the manual's screenshots of the dashboard. This takes eight minutes, and needs Chromium.

A program with two handlers serves 1,000 simulated meters. After the first screenshot, three clients
cause the problems that the second screenshot shows.
"""

import argparse
import asyncio
import math
import os
import random
import shutil
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from selenium import webdriver

from broker_ext import DurableBroker, InlineMessage
from broker_ext.wire import Puback, Publish
from tests.broker_ext.admin.dashboard import link_to
from tests.support.mqtt import Client
from tests.support.ports import free_port
from tests.support.remote import Remote

MANUAL = Path(__file__).resolve().parents[2] / "broker_ext" / "docs"
METERS, ONLINE = 1000, 700
WIDTH = 1100
CALM_S, TROUBLE_S = 370, 90


def application(folder: Path, admin_port: int) -> DurableBroker:
    denied = folder / "denied"
    denied.write_text("pump-3\n")
    broker = DurableBroker(
        folder / "data",
        bind="127.0.0.1:0",
        admin={"bind": f"127.0.0.1:{admin_port}"},
        access={"allow_anonymous": True, "denied_users_file": str(denied)},
        login=lambda _user, _password, _client_id: True,
        max_bytes=10**9,
    )

    @broker.handler("readings", "meters/+/power", reject_on=ValueError)
    async def store(message: InlineMessage) -> None:
        float(message.payload)

    @broker.handler("alarms", "meters/+/alarm")
    async def notify(_message: InlineMessage) -> None:
        pass

    return broker


class Fleet:
    """Meters that publish readings, go offline, and find their commands when they return."""

    def __init__(self, broker: DurableBroker) -> None:
        self.remote = Remote(broker.port)
        self._broker = broker
        self._random = random.Random(1)  # noqa: S311 - simulated traffic
        self._online: list[Client] = []
        self._offline: list[bytes] = []

    async def connect(self) -> None:
        await self.remote.offline_session(b"gateway-north", b"meters/+/alarm")
        for first in range(0, METERS, 50):
            await asyncio.gather(*map(self._enrol, range(first, first + 50)))

    async def _enrol(self, number: int) -> None:
        name = b"meter-%04d" % number
        if number >= ONLINE:
            await self.remote.offline_session(name, b"cmd/" + name)
            self._offline.append(name)
        else:
            meter = await self.remote.connect(name)
            await meter.subscribe(b"cmd/" + name)
            self._online.append(meter)

    async def run(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            meters = self._random.sample(self._online, round(30 + 7 * math.sin(now / 30)))
            await asyncio.gather(asyncio.sleep(1), *map(self._report, meters))
            await self._broker.publish(f"cmd/{self._random.choice(self._offline).decode()}", "read")
            if self._random.random() < 0.5:
                await self._swap_two_meters()

    async def _report(self, meter: Client) -> None:
        prefix = b"meters/" + meter.client_id
        await meter.deliver(prefix + b"/power", b"%.2f" % self._random.uniform(0, 9))
        if self._random.random() < 0.02:
            await meter.deliver(prefix + b"/alarm", b"overvoltage")

    async def _swap_two_meters(self) -> None:
        leaving = self._online.pop(self._random.randrange(ONLINE))
        await leaving.disconnect()
        name = self._offline.pop(self._random.randrange(METERS - ONLINE))
        returning = await self.remote.resume(name)
        returning.send_subscribe(b"cmd/" + name)  # queued commands arrive before the SUBACK
        while isinstance(packet := await returning.any(), Publish):
            returning.send(Puback(packet.packet_id))
        self._online.append(returning)
        self._offline.append(leaving.client_id)


async def cause_problems(remote: Remote) -> None:
    with suppress(AssertionError):  # the login is refused
        await remote.connect(b"pump-3", user=b"pump-3", password=b"stolen")
    for _ in range(8):
        await remote.connect(b"kiosk")
    billing = await remote.connect(b"billing")
    await billing.subscribe(b"meters/+/power")


def capture(url: str, file: Path, height: int) -> None:
    options = webdriver.ChromeOptions()
    options.binary_location = shutil.which("chromium") or shutil.which("google-chrome")
    for argument in ("--headless=new", "--disable-dev-shm-usage", "--hide-scrollbars"):
        options.add_argument(argument)
    for feature in ("background-networking", "component-update", "sync", "quic"):
        options.add_argument(f"--disable-{feature}")
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # its sandbox does not work for root
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as page:
        screen = {"width": WIDTH, "height": height, "deviceScaleFactor": 1, "mobile": False}
        page.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
        page.get(url)
        time.sleep(5)  # the page fetches its data
        page.save_screenshot(file)


async def take_screenshots(folder: Path, target: Path) -> None:
    admin_port = free_port()
    async with application(folder, admin_port) as broker:
        fleet = Fleet(broker)

        async def screenshot(after_s: float, name: str, height: int) -> None:
            await fleet.run(after_s)
            token = (folder / "data" / "admin.token").read_text().strip()
            url = link_to(f"http://127.0.0.1:{admin_port}", token)
            taking = asyncio.create_task(asyncio.to_thread(capture, url, target / name, height))
            while not taking.done():
                await fleet.run(1)
            await taking

        await fleet.connect()
        await screenshot(CALM_S, "page_light.png", 1200)
        await cause_problems(fleet.remote)
        await screenshot(TROUBLE_S, "page_problems.png", 1015)
        fleet.remote.close()


if __name__ == "__main__":
    parser = argparse.ArgumentParser("python -m interop.website.screenshots", description=__doc__)
    parser.add_argument("target", nargs="?", default=MANUAL, help="default: the manual's folder")
    with TemporaryDirectory() as scratch:
        asyncio.run(take_screenshots(Path(scratch), Path(parser.parse_args().target)))
