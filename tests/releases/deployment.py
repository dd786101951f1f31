"""A broker process of any release, in a folder with its YAML, keys and data."""

import asyncio
import json
import subprocess
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import aiohttp
from aiohttp import web

from broker_ext.admin.client import address
from tests.support import processes
from tests.support.ports import free_port
from tests.support.remote import Remote
from tests.support.waiting import until

CENTURY_S = 100 * 365 * 86_400
"""Nothing in a fixture may expire."""


class Deployment(Remote):
    """A broker's folder and process. ``python`` selects a release; None is this checkout."""

    def __init__(self, folder, kind, python=None):
        self.folder, self.kind, self.python = folder, kind, python
        self.data = folder / "data"
        super().__init__(free_port())
        self.hooks = []
        """Payloads that the webhook's receiver got."""

    @property
    def keys(self):
        return str(self.folder / "keys") if (self.folder / "keys").exists() else ""

    def _start(self, *arguments, out, err):
        if self.python is None:
            return processes.forked(*arguments, out=out, err=err)
        command = Path(self.python).with_name("amqtt-durable")
        return subprocess.Popen([command, *arguments], stdout=out, stderr=err)

    def run(self, *arguments):
        return processes.run(*map(str, arguments), start=self._start)

    def command(self, *arguments):
        """Run a command on the data directory, which must succeed."""
        ended = self.run(*arguments, "--data", self.data)
        assert ended.code == 0, ended
        return ended.out

    def inside(self, *arguments, script="inside.py"):
        path = Path(__file__).with_name(script)
        return json.loads(subprocess.check_output([self.python, "-P", path, *arguments]))

    async def request(self, method, path, body=None):
        """Ask the control socket. Returns status and text; of a stream its first line."""
        with address(self.data / "control.sock") as where:
            async with (
                aiohttp.ClientSession(connector=aiohttp.UnixConnector(where)) as session,
                session.request(method, f"http://localhost{path}", json=body) as response,
            ):
                if response.content_type == "text/event-stream":
                    return response.status, (await response.content.readline()).decode()
                return response.status, await response.text()

    async def ask(self, name, **arguments):
        status, text = await self.request("POST", f"/api/{name}", arguments)
        if status == 404:
            status, text = await self.request("POST", f"/{name}", arguments)
        assert status == 200, text
        return json.loads(text)["result"]

    async def _is_listening(self):
        with suppress(OSError):
            await (await self.connect(b"probe", clean=True)).disconnect()
            return True
        assert self._process.poll() is None, (self.folder / "log").read_text()
        return False

    async def _receive(self, request):
        payload = (await request.json())["payload"]
        self.hooks.append(payload)
        if payload == "unanswered":
            await asyncio.Event().wait()
        return web.Response(status=400 if payload == "rejected" else 200, text="no such order")

    @asynccontextmanager
    async def serving(self, **options):
        """Run the broker and the receiver of its webhook. The broker ends by SIGKILL."""
        receiver = web.ServerRunner(web.Server(self._receive, handler_cancellation=True))
        await receiver.setup()
        await web.TCPSite(receiver, "127.0.0.1", 0).start()
        url = f"http://127.0.0.1:{receiver.addresses[0][1]}/"
        hook = {"type": "webhook", "filters": ["orders"], "url": url, "timeout": 120}
        ours = {
            "data": str(self.data),
            "store": self.kind,
            "history_filters": ["log/#"],
            "checkpoint_interval": 0.1,
            "will_recovery_delay": 0,
            "keep_done": CENTURY_S,
            "keep_dead": CENTURY_S,
            "sinks": {"hook": hook},
        }
        if self.keys:
            ours["seal_key_file"] = self.keys
        config = {
            "listeners": {"default": {"type": "tcp", "bind": f"127.0.0.1:{self.port}"}},
            "plugins": {
                "amqtt.plugins.authentication.AnonymousAuthPlugin": {"allow_anonymous": True},
                "broker_ext.DurableSessionPlugin": ours | options,
            },
        }
        (self.folder / "broker.yaml").write_text(json.dumps(config))
        arguments = ["serve", "--config", str(self.folder / "broker.yaml")]
        if self.python is None or "--admin" in self.run("serve", "--help").out:
            arguments += ["--admin", "off"]
        with (self.folder / "log").open("w") as log:
            self._process = self._start(*arguments, out=log.fileno(), err=log.fileno())
        try:
            await until(self._is_listening, timeout_s=120)  # a release may have no bytecode yet
            yield
        finally:
            self._process.kill()
            self._process.wait()
            self.close()
            await receiver.cleanup()
