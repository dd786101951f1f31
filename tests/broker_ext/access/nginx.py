"""Runs the broker behind Debian's nginx, with the files of the manual's page on proxies."""

import os
import re
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
import yaml

from tests.broker_ext.access.deployment import (
    client_context,
    printed,
    server,
    started,
    users,
    write,
)
from tests.support.ports import free_port


class Nginx:
    """The manual's deployment, on free loopback ports and with its logs in the current folder.

    changes: further texts to replace in the printed files.
    ports: the actual port for each printed port.
    """

    def __init__(self, changes):
        self.ports = {port: free_port() for port in (443, 1883, 8080, 8083, 8883)}
        self.dashboard = self.localized("https://localhost:443/broker/")
        self._changes = {"listen ": "listen 127.0.0.1:", "/var/log/nginx": str(Path.cwd())}
        self._changes.update(changes)

    def localized(self, text):
        """Replace the printed ports in a text."""
        ports = "|".join(map(str, self.ports))
        return re.sub(rf"(?<=:)({ports})\b", lambda port: str(self.ports[int(port[0])]), text)

    def file(self, name):
        text = printed("proxies", name)
        for old, new in self._changes.items():
            text = text.replace(old, new)
        return self.localized(text)

    async def ask(self, operation, **headers):
        """Call the admin API through nginx. Returns the status and the body."""
        url = f"{self.dashboard}api/{operation}"
        async with (
            aiohttp.ClientSession(headers=headers) as session,
            session.post(url, json={}, ssl=client_context()) as answer,
        ):
            return answer.status, await answer.text()


def require_nginx():
    """Skip the test unless the manual's configuration can run here."""
    if not any(Path("/etc/nginx/modules-enabled").glob("*-stream.conf")):
        pytest.skip("libnginx-mod-stream is not installed")
    if os.geteuid() != 0:
        pytest.skip("Debian's nginx needs root for its temporary folders")


@asynccontextmanager
async def behind_nginx(changes=()):
    """Yield the broker, which has the user `meter`, and its Nginx."""
    require_nginx()
    nginx = Nginx(changes)
    write("passwd", users("meter"))
    file = write("nginx.conf", nginx.file("nginx.conf")).absolute()
    arguments = ("-c", file, "-g", f"daemon off; pid {file}.pid;")
    async with (
        started(yaml.safe_load(nginx.file("proxied.yaml"))) as broker,
        server("nginx", *arguments, port=nginx.ports[443]) as process,
    ):
        try:
            yield broker, nginx
        finally:
            process.terminate()  # a kill would leave the worker running
            await process.wait()
