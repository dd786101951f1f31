"""The production page's broker with an attached program, in a folder."""

import os
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import yaml

import broker_ext
from broker_ext.admin.client import call
from broker_ext.admin.errors import CannotOperate
from broker_ext.cli.demo.broker import free_ports
from interop.bench.processes import Failed
from interop.bench.week.history import DEVICES, HANDLERS, SLEEPER
from tests.support.certificates import make_certificate

COMMAND: Final = str(Path(sys.executable).with_name("amqtt-durable"))
PRODUCTION_PAGE: Final = Path(broker_ext.__file__).parent / "docs" / "production.md"
START_S: Final = 120.0


class Deployment:
    """Writes the page's configuration, with its paths in ``folder``. The store is in ``data``.

    options: further options of the plugin.
    """

    def __init__(self, folder: Path, **options: object) -> None:
        self.folder, self.data = folder, folder / "data"
        self.port, self.admin_port = free_ports(2)
        self.handlers = list(HANDLERS)
        """The handlers for which a start waits."""
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        certfile, keyfile, self.tls = make_certificate(folder)
        block = PRODUCTION_PAGE.read_text("utf-8").split("```yaml\n")[1].partition("```")[0]
        config = yaml.safe_load(block)
        listener = {"bind": f"127.0.0.1:{self.port}", "certfile": certfile, "keyfile": keyfile}
        config["listeners"]["default"] |= listener
        plugin = config["plugins"]["broker_ext.DurableSessionPlugin"]
        plugin |= {"data": str(self.data), **options}
        plugin["access"] |= {"password_file": f"{folder}/passwd", "acl_file": f"{folder}/acl"}
        plugin["admin"]["bind"] = f"127.0.0.1:{self.admin_port}"
        (folder / "broker.yaml").write_text(yaml.safe_dump(config), "utf-8")
        (folder / "acl").write_text("pattern write sensors/%u\npattern read cmd/%u\n", "utf-8")
        shutil.copy(Path(__file__).with_name("backend.py"), folder)
        credentials = self.run("passwd", "passwd", "--generate", *DEVICES, SLEEPER).stdout
        self.passwords = dict(line.split(":", 1) for line in credentials.splitlines())

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command of `amqtt-durable` against this broker."""
        return subprocess.run(
            [COMMAND, *words],
            cwd=self.folder,
            env=os.environ | {"AMQTT_DURABLE_DATA": str(self.data)},
            capture_output=True,
            text=True,
            check=False,
        )

    def start(self) -> None:
        """Start the broker and the program, and wait until the handlers run."""
        self._spawn("broker", COMMAND, "serve", "--config", "broker.yaml")
        self._wait_for(set())
        self.start_program()

    def start_program(self) -> None:
        self._spawn("program", sys.executable, "backend.py")
        self._wait_for({f"$inline/{name}" for name in self.handlers})

    def _spawn(self, name: str, *command: str) -> None:
        with (self.folder / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)
        self.processes[name] = process

    def _wait_for(self, client_ids: set[str]) -> None:
        """Wait until the broker answers, and these sessions are online."""
        ends_s = time.monotonic() + START_S
        while time.monotonic() < ends_s:
            with suppress(CannotOperate):
                online = call(self.data, "sessions", search="$inline/", state="online")
                if client_ids <= {one["client_id"] for one in online["sessions"]}:
                    return
            time.sleep(0.5)
        logs = "".join(log.read_text("utf-8") for log in self.folder.glob("*.log"))
        raise Failed(f"the start has failed:\n{logs}")

    def stop(self, *names: str) -> None:
        """Stop some processes, or the program and the broker."""
        for name in names or reversed(list(self.processes)):
            process = self.processes.pop(name)
            process.terminate()
            process.wait()
