"""Five outages show in every view and in a running Prometheus, and clear after their repair.

Each outage has its own broker and attached program. The shipped rules wait for real minutes, so the
outages run side by side. The test leaves a screenshot of each dashboard in its folder.
"""

import asyncio
import json
import re
import shlex
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from interop.support.prometheus import prometheus, scrape
from tests.broker_ext.access.tls import openssl
from tests.broker_ext.admin.conftest import chromium
from tests.broker_ext.admin.control_socket import command
from tests.broker_ext.admin.dashboard import Page, link_to
from tests.support.ports import free_port, is_listening
from tests.support.processes import COMMAND, IN_MOUNT_NAMESPACE, background
from tests.support.remote import Remote
from tests.support.waiting import wait_until

__all__ = ["chromium"]

pytestmark = [pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("a mount namespace")]

PROGRAM = """
import asyncio, pathlib, sys
from broker_ext import DurableBroker

def check(user, password, client_id):
    return password == pathlib.Path("database").read_text()

broker = DurableBroker(sys.argv[1], attach=True, login=check)

@broker.handler("readings", "sensors/#", reject_on=ValueError)
async def store(message):
    {parse}(message.payload)

async def main():
    print("attached", flush=True)
    await asyncio.Event().wait()

broker.run(main())
"""


class Site:
    """A broker on a small disk, its attached program, and a device.

    A subclass causes and repairs an outage, and says what the views then show.
    """

    def __init__(self, folder, stack):
        self.folder, self.stack = folder / type(self).__name__, stack
        self.admin = f"127.0.0.1:{free_port()}"
        self.remote = stack.enter_context(closing(Remote(free_port())))
        disk = self.folder / "disk"
        disk.mkdir(parents=True)
        mount = f"mount -t tmpfs -o size=64m,mode=700 tmpfs {disk} && exec"
        if subprocess.call([*IN_MOUNT_NAMESPACE, f"{mount} true"]):
            pytest.skip("no file system can be mounted here")
        self._configure(disk)
        serve = f"{mount} {shlex.join(map(str, COMMAND))} serve --config broker.yaml"
        broker = stack.enter_context(background([*IN_MOUNT_NAMESPACE, serve], cwd=self.folder))
        wait_until(lambda: is_listening(self.remote.port), timeout_s=120)
        self.data = Path(f"/proc/{broker.pid}/root{disk}")
        self.program = stack.enter_context(ExitStack())
        self.deploy()

    def _configure(self, disk):
        (self.folder / "database").write_text("right")
        openssl(f"genpkey -algorithm ed25519 -out {self.folder}/issuer.key")
        openssl(f"pkey -in {self.folder}/issuer.key -pubout -out {self.folder}/issuer.pub")
        jwt = {"key_file": "issuer.pub", "issuer": "issuer", "audience": "mqtt", "refresh": 5}
        options = {
            "data": str(disk),
            "retain_for": "7d",
            "history_filters": ["sensors/#"],
            "access": {"jwt": jwt},
            "admin": {"bind": self.admin},
        }
        config = {
            "listeners": {"default": {"bind": f"127.0.0.1:{self.remote.port}"}},
            "plugins": {"broker_ext.DurableSessionPlugin": options, "broker_ext.AttachedLogin": {}},
        }
        (self.folder / "broker.yaml").write_text(json.dumps(config))

    def deploy(self, parse="float"):
        self.program.close()
        (self.folder / "backend.py").write_text(PROGRAM.format(parse=parse))
        words = [sys.executable, "backend.py", self.data]
        started = background(words, stop=signal.SIGTERM, cwd=self.folder, stdout=subprocess.PIPE)
        assert self.program.enter_context(started).stdout.readline() == b"attached\n"

    async def log_in(self, name):
        return await self.remote.connect(name, user=name, password=b"right")

    async def printed(self, *words):
        ended = await command(self.data, *words)
        assert ended.exit_code == 0, ended.output
        return " ".join(ended.output.split())

    async def views(self, page, screenshot):
        """Return whether each view shows the outage."""
        token = (self.data / "admin.token").read_text().strip()
        page.driver.get("about:blank")  # a link that differs only in its fragment loads no page
        page.driver.get(link_to(f"http://{self.admin}", token))
        page.shows("connection", ".facts")
        page.driver.save_screenshot(self.folder / screenshot)
        texts = {
            "problems": await self.printed("problems"),
            "top": await self.printed("top", "--once"),
            "dashboard": page.text(".need [role=status]"),
        }
        series = [name for name, value in scrape(f"http://{self.admin}").items() if value == "1.0"]
        return {name: bool(re.search(self.words, text)) for name, text in texts.items()} | {
            "health": f"warning {self.check}:" in await self.printed("health"),
            "metrics": any(f'health_check{{check="{self.check}"' in name for name in series),
        }


class FullDisk(Site):
    check, words = "store", "the disk is nearly full"
    alerts = "StoreDoesNotWrite", "HealthCheckWarns"

    async def cause(self):
        (self.data / "other.log").write_bytes(bytes(shutil.disk_usage(self.data).free - (2 << 20)))

    async def repair(self):
        (self.data / "other.log").unlink()


class FailingLogins(Site):
    check, words = "logins", "the login check has failed"
    alerts = ("HealthCheckWarns",)

    async def cause(self):
        (self.folder / "database").rename(self.folder / "moved")
        for _ in range(2):
            with pytest.raises(AssertionError, match="closed the connection"):
                await self.log_in(b"returning")

    async def repair(self):
        (self.folder / "moved").rename(self.folder / "database")
        await self.log_in(b"returning")


class UnreadableKeys(Site):
    check, words = "tokens", "the keys cannot be reloaded"
    alerts = ("HealthCheckWarns",)

    async def cause(self):
        (self.folder / "issuer.pub").rename(self.folder / "moved")

    async def repair(self):
        (self.folder / "moved").rename(self.folder / "issuer.pub")


class AbsentProgram(Site):
    check, words = "handlers", "program absent|without their program|program is stopped"
    alerts = ("ProgramAbsent",)

    async def cause(self):
        self.program.close()

    async def repair(self):
        self.deploy()


class RejectingRelease(Site):
    check, words = "handlers", "handler rejects|rejected many messages|is failing"
    alerts = ("HandlerDeadLetters",)

    async def cause(self):
        self.deploy(parse="int")
        await self.device.deliver(b"sensors/1", *[b"20.5"] * 200)

    async def repair(self):
        self.deploy()
        await self.printed("replay", "readings", "--since", "1h", "--partial")


async def publish_until(sites, look, expected, *, minutes):
    """Let the devices publish, until ``look`` returns the expected value for each site."""
    for _ in range(minutes * 12):
        for site in sites:
            site.device.publish(b"sensors/1", b"20.5")
        await asyncio.sleep(5)
        if (found := [look(site.admin) for site in sites]) == expected:
            break
    assert found == expected


@pytest.mark.timeout(1500)
async def test_each_outage_shows_in_all_views_until_its_repair(tmp_path, chromium):
    with ExitStack() as stack:
        sites = [kind(tmp_path, stack) for kind in Site.__subclasses__()]
        alerts = stack.enter_context(prometheus(tmp_path, [site.admin for site in sites]))
        page = Page(chromium)

        def firing(target):
            return {name for name, state in alerts(target).items() if state == "firing"}

        for site in sites:
            site.device = await site.log_in(b"sensor")
            views = await site.views(page, "before.png")
            assert not any(views.values()), (site, views)
            await site.cause()
        await publish_until(sites, firing, [set(site.alerts) for site in sites], minutes=8)
        for site in sites:
            views = await site.views(page, "outage.png")
            assert all(views.values()), (site, views)
            await site.repair()
        await publish_until(sites, alerts, [{}] * len(sites), minutes=2)
        for site in sites:
            views = await site.views(page, "repaired.png")
            assert not any(views.values()), (site, views)
            assert page.text(".need [role=status]") == "No backlog is at risk."
        chromium.get("about:blank")
