"""Follows the manual from the tutorial to the systemd unit, with every block as printed.

Only addresses, directories and the operating system user are replaced. `systemctl` does nothing:
the test starts the command of the unit itself.
"""

import os
import re
import shutil
import signal
import socket
import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from broker_ext.cli.manual import PATH
from interop.support.terminals import Terminals
from tests.broker_ext.access.deployment import program
from tests.support.manual import PAGES
from tests.support.ports import free_port
from tests.support.processes import START_S, background
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("systemd"), pytest.mark.timeout(300)]

FILE_HEADING = re.compile(r"# (?P<file>[\w.]+)(?:, (?P<how>above|under|in place of) (?P<line>.+))?")


class Reader:
    """Saves the files of each page, types its commands, and compares their output."""

    def __init__(self, root, terminals):
        self.compared = 0
        self._terminals = terminals
        self._printed = ""
        self._device = None
        self._replacements = {
            "/etc/": f"{root}/etc/",
            "/var/": f"{root}/var/",
            "/opt/amqtt-durable/bin/python": sys.executable,
            "/opt/": f"{root}/opt/",
            "-o amqtt": f"-o {os.getuid()}",
            "-g amqtt": f"-g {os.getgid()}",
            "chown amqtt": f"chown {os.getuid()}",
            "mqtt.example.com": "localhost",
            "0.0.0.0:": "127.0.0.1:",
            "1883": str(terminals.port),
            "8883": str(free_port()),
            "8000": str(free_port()),
            "8080": "0",
            'admin="on"': f'bind="127.0.0.1:{terminals.port}", admin={{"bind": "127.0.0.1:0"}}',
            "admin: on": "admin: {bind: '127.0.0.1:0'}",
        }

    def follow(self, text):
        pattern = "|".join(map(re.escape, self._replacements))
        text = re.sub(pattern, lambda found: self._replacements[found[0]], text)
        for language, block in re.findall(r"```(\w+)\n(.*?)```", text, re.DOTALL):
            if heading := FILE_HEADING.fullmatch(block.splitlines()[0]):
                save(block, **heading.groupdict())
            elif language == "sh":
                self._type(block)
            elif language == "text":
                self._compare(block)
            else:
                assert language == "sql", block  # test_inline_manual.py runs the statement

    def _type(self, commands):
        if commands.endswith("heater.py\n") and "while True" in Path("heater.py").read_text():
            with Path("output").open("w") as output:
                self._device = self._terminals.start(commands, output)
        else:
            self._printed = self._terminals.type(commands)

    def _compare(self, block):
        expected = re.compile(".*".join(map(re.escape, re.split(r" ?\.\.\.\s", block))), re.DOTALL)
        if self._device is not None:
            try:
                wait_until(lambda: expected.match(Path("output").read_text()), timeout_s=START_S)
                time.sleep(0.5)  # a reader presses Ctrl-C after the device's acknowledgement
            finally:
                self._device.terminate()
                self._device.wait()
                self._device, self._printed = None, Path("output").read_text()
        assert expected.fullmatch(self._printed), self._printed
        self.compared += 1


def save(block, file, how, line):
    """Write a whole file, or change the file at the line that the block's heading names."""
    if how is None:
        Path(file).write_text(block)
        return
    text, new = Path(file).read_text(), block.partition("\n")[2]
    (old,) = re.findall(rf"(?m)^ *{re.escape(line)}\b.*\n", text)
    changed = {"above": new + old, "under": old + new, "in place of": new}[how]
    Path(file).write_text(text.replace(old, changed))


def readings(file):
    with closing(sqlite3.connect(file)) as db:
        return db.execute("SELECT room, value FROM readings ORDER BY time").fetchall()


@pytest.fixture
def terminals(tmp_path):
    opened = Terminals(tmp_path / "bin")
    yield opened
    opened.stop(signal.SIGKILL)


@pytest.mark.unix_socket
def test_one_program_grows_from_the_tutorial_to_the_unit(terminals, tmp_path, monkeypatch):
    program("openssl"), program("curl")
    laptop, server = tmp_path / "laptop", tmp_path / "server"
    for folder in (laptop, server, tmp_path / "etc/systemd/system", tmp_path / "opt/amqtt-durable"):
        folder.mkdir(parents=True)
    *on_the_laptop, production = ((PAGES / f"{page}.md").read_text() for page in PATH)
    reader = Reader(tmp_path, terminals)

    monkeypatch.chdir(laptop)
    for page in on_the_laptop:
        reader.follow(page)
    terminals.stop(signal.SIGINT)
    assert readings("readings.db") == [("kitchen", 21.5), ("kitchen", 18.5)]
    assert "hall" not in Path("passwd").read_text()

    for file in ("backend.py", "acl", "heater.py"):
        shutil.copy(file, server)
    monkeypatch.chdir(server)
    installation, first_device = production.split("## 4. ")
    reader.follow(installation)
    drop_in = tmp_path / "etc/systemd/system/amqtt-durable.service.d/override.conf"
    unit = dict(re.findall(r"(?m)^(\w+)=(.+)", drop_in.read_text()))
    state = tmp_path / "var/lib" / unit["StateDirectory"]
    state.mkdir()
    monkeypatch.setenv(*unit["Environment"].split("="))
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(START_S)
        systemd.bind(os.environ["NOTIFY_SOCKET"])
        with background(unit["ExecStart"].split(), cwd=unit["WorkingDirectory"]) as service:
            assert systemd.recv(4096).startswith(b"READY=1\n")
            service.send_signal(signal.SIGHUP)
            reader.follow(first_device)
            service.terminate()
            assert service.wait(START_S) == 0
    assert readings(state / "readings.db") == [("kitchen", 18.5)]
    assert reader.compared == 9
