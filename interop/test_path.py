"""Follows the manual from the tutorial to a program on another host, with every block as printed.

Only addresses, directories, the number of workers and the operating system user are replaced.
`systemctl` does nothing: the test starts the commands of the units itself.
"""

import os
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import time
from contextlib import chdir, closing, contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from broker_ext.cli.manual import PATH
from interop.support.terminals import Terminals
from tests.broker_ext.access.deployment import printed, program
from tests.support.device import Device
from tests.support.manual import PAGES
from tests.support.ports import free_port, is_listening
from tests.support.processes import START_S, background, run
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.campaign, pytest.mark.linux("systemd"), pytest.mark.timeout(600)]

FILE_HEADING = re.compile(r"# (?P<file>[\w.]+)(?:, (?P<how>above|under|in place of) (?P<line>.+))?")


class Reader:
    """Saves the files of each page, types its commands, and compares their output."""

    def __init__(self, root, terminals):
        self.compared = 0
        self._terminals = terminals
        self.printed = ""
        self._device = self._door = None
        self._replacements = {
            "/etc/": f"{root}/etc/",
            "/var/": f"{root}/var/",
            "/opt/amqtt-durable/bin/uvicorn": f"{sys.executable} -m uvicorn",
            "/opt/amqtt-durable/bin": str(Path(sys.executable).parent),
            "/opt/": f"{root}/opt/",
            "-o amqtt": f"-o {os.getuid()}",
            "-g amqtt": f"-g {os.getgid()}",
            "chown amqtt": f"chown {os.getuid()}",
            "mqtt.example.com": "localhost",
            "0.0.0.0:": "127.0.0.1:",
            'bind: ":': 'bind: "127.0.0.1:',
            "1883": str(terminals.port),
            "8883": str(free_port()),
            "8000": str(free_port()),
            "8443": str(free_port()),
            "8080": "0",
            "--workers 4": "--workers 2",
            'admin="on"': f'bind="127.0.0.1:{terminals.port}", admin={{"bind": "127.0.0.1:0"}}',
            "admin: on": "admin: {bind: '127.0.0.1:0'}",
        }

    def localized(self, text):
        pattern = "|".join(map(re.escape, self._replacements))
        return re.sub(pattern, lambda found: self._replacements[found[0]], text)

    def follow(self, text):
        for language, block in re.findall(r"```(\w+)\n(.*?)```", self.localized(text), re.DOTALL):
            if heading := FILE_HEADING.fullmatch(block.splitlines()[0]):
                save(block, **heading.groupdict())
            elif language == "sh":
                self._type(block)
            elif language == "text":
                self._compare(block)
            else:  # test_inline_manual.py runs the statement, and test_troubles.py the model
                is_excerpt = block.startswith("await ")  # test_commands_manual.py runs it
                assert language == "sql" or "(BaseModel)" in block or is_excerpt, block
        if self._door is not None:
            self._door.terminate()
            assert self._door.communicate()[0].count("opening") == 1
            self._door = None

    def _type(self, commands):
        if commands.endswith("heater.py\n") and "while True" in Path("heater.py").read_text():
            with Path("output").open("w") as output:
                self._device = self._terminals.start(commands, output)
        elif commands.startswith("python door.py"):
            self._door = self._terminals.start(commands, subprocess.PIPE)
            assert self._door.stdout.readline() == "subscribed\n"
        else:
            self.printed = self._terminals.type(commands)

    def _compare(self, block):
        expected = re.compile(".*".join(map(re.escape, re.split(r" ?\.\.\.\s", block))), re.DOTALL)
        if self._device is not None:
            try:
                wait_until(lambda: expected.match(Path("output").read_text()), timeout_s=START_S)
                time.sleep(0.5)  # a reader presses Ctrl-C after the device's acknowledgement
            finally:
                self._device.terminate()
                self._device.wait()
                self._device, self.printed = None, Path("output").read_text()
        assert expected.fullmatch(self.printed), self.printed
        self.compared += 1


def save(block, file, how, line):
    """Write a whole file, or change the file at the line that the block's heading names."""
    if how is None:
        Path(file).write_text(block)
        return
    text, new = Path(file).read_text(), block.partition("\n")[2]
    arguments = r"(?:\(\n(?: .*\n)+\))?" if how == "in place of" else ""
    (old,) = re.findall(rf"(?m)^ *{re.escape(line)}\b{arguments}.*\n", text)
    changed = {"above": new + old, "under": old + new, "in place of": new}[how]
    Path(file).write_text(text.replace(old, changed))


def readings(file):
    with closing(sqlite3.connect(file)) as db:
        return db.execute("SELECT room, value FROM readings ORDER BY time").fetchall()


@contextmanager
def service(reader, name):
    """Run the command of an installed unit during a block, and then stop the command normally."""
    file = Path(reader.localized(f"/etc/systemd/system/{name}.service"))
    drop_ins = [one.read_text() for one in Path(f"{file}.d").glob("*.conf")]
    text = "".join((reader.localized(file.read_text()), *drop_ins)).replace("\\\n", " ")
    unit = dict(re.findall(r"(?m)^(\w+)=(.+)", text))
    variables = " ".join(re.findall(r"(?m)^Environment=(.+)", text)).split()
    address = uuid4().hex
    environment = os.environ | dict(one.split("=") for one in variables)
    environment["NOTIFY_SOCKET"] = f"@{address}"
    Path(reader.localized("/var/lib"), unit["StateDirectory"]).mkdir(exist_ok=True)
    command, folder = unit["ExecStart"].split(), unit.get("WorkingDirectory", "/")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(START_S)
        systemd.bind(f"\0{address}")
        with background(command, stop=signal.SIGTERM, cwd=folder, env=environment) as process:
            if unit["Type"] == "notify":
                assert systemd.recv(4096).startswith(b"READY=1\n")
            yield process
    assert process.returncode == 0


def lose_and_replay(reader):
    """Empty the table, and fill the table again with the command of the page `replay`."""
    file = reader.localized("/var/lib/backend/readings.db")
    before = readings(file)
    with closing(sqlite3.connect(file)) as db, db:
        assert db.execute("DELETE FROM readings").rowcount
    reader.follow(re.search(r"(?s)```sh\n.*?```", (PAGES / "replay.md").read_text())[0])
    assert readings(file) == before


def schedule_backups(reader):
    """Install the job of the page `backup`, and run its command beside seven older backups."""
    page = (PAGES / "backup.md").read_text()
    reader.follow(page.partition("## Schedule backups")[2].partition("\n## ")[0])
    folder = Path(reader.localized("/var/backups/amqtt-durable"))
    older = [folder / f"2020-01-0{day}T030000Z" for day in range(1, 8)]
    for one in (*older, folder / "new/.store.incoming"):
        one.mkdir(parents=True)
    unit = Path(reader.localized("/etc/systemd/system/amqtt-durable-backup.service")).read_text()
    subprocess.run(re.search("ExecStart=(.+)", unit)[1].split(), cwd="/", check=True)
    *kept, newest = sorted(folder.iterdir())
    assert kept == older[1:]
    assert sorted(one.name for one in newest.iterdir()) == ["admin.token", "passwd", "store"]
    assert run("restore", str(newest / "store"), "--data", "restored").code == 0


def kitchen_device(reader):
    """The device of the page `production`, which does not reconnect by itself."""
    passwords = dict(line.split(":", 1) for line in Path("credentials").read_text().split())
    kitchen = Device(int(reader.localized("8883")), "kitchen")
    kitchen.paho.username_pw_set("kitchen", passwords["kitchen"])
    kitchen.paho.tls_set("ca.crt")
    kitchen.paho.tls_insecure_set(True)  # the certificate names the host, and not its address
    return kitchen


def attach_and_move_back(reader):
    """Follow the page `attach`."""
    page = (PAGES / "attach.md").read_text()
    _, move_out, deploy, workers, script, *_, move_back = page.split("\n## ")
    kitchen = kitchen_device(reader)

    reader.follow(move_out)
    with service(reader, "amqtt-durable"), kitchen:
        kitchen.deliver("sensors/kitchen", 1)
        with service(reader, "backend"):
            assert kitchen.take(1) == [b"on"]
            reader.follow(deploy)
            lose_and_replay(reader)
        kitchen.deliver("sensors/kitchen", 22)
        reader.follow(workers)
        with service(reader, "backend"):
            wait_until(lambda: is_listening(int(reader.localized("8000"))), timeout_s=START_S)
            assert kitchen.take(1) == [b"off"]
            reader.follow("```sh\ncurl -sfd eco 127.0.0.1:8000/rooms/kitchen/heating\n```")
            assert kitchen.take(1) == [b"eco"]
        reader.follow(script)
        assert kitchen.take(1) == [b"off"]
        kitchen.deliver("sensors/kitchen", 3)
    reader.follow(move_back)
    with service(reader, "amqtt-durable"), kitchen:
        assert kitchen.take(1) == [b"on"]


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
    _, *on_the_laptop, production = ((PAGES / f"{page}.md").read_text() for page in PATH)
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
    reader.follow(installation.partition("# Create the environment")[2])  # see test_install.py
    with service(reader, "amqtt-durable") as embedded:
        embedded.send_signal(signal.SIGHUP)
        reader.follow(first_device)
        lose_and_replay(reader)
        schedule_backups(reader)
    attach_and_move_back(reader)
    stored = readings(tmp_path / "var/lib/backend/readings.db")
    assert stored == [("kitchen", value) for value in (18.5, 1, 22, 3)]
    assert reader.compared == 10


@contextmanager
def program_on_its_host(reader, terminals, page):
    """Run the commands of a part of the page `remote`, in the folder of the other host."""
    (commands,) = re.findall(r"(?s)```sh\n(.*?)```", reader.localized(page))
    with chdir("../other"), Path("log").open("w") as log:
        process = terminals.start(f"{commands.rstrip()} 2>&1", log)
    try:
        yield
    finally:
        process.terminate()
        code = process.wait(START_S)
        print(Path("../other/log").read_text())
    assert code == 0


@pytest.mark.unix_socket
def test_an_attached_program_moves_to_another_host(terminals, tmp_path, monkeypatch):
    program("openssl")
    server, other = tmp_path / "server", tmp_path / "other"
    for folder in (server, other, tmp_path / "etc/systemd/system", tmp_path / "opt/amqtt-durable"):
        folder.mkdir(parents=True)
    production, attach, remote = (
        (PAGES / f"{page}.md").read_text() for page in ("production", "attach", "remote")
    )
    _, accept, give_url, start, replicas, rotation, *_ = remote.split("\n## ")
    add_token, remove_token = rotation.split("Give the programs")
    tokens = tmp_path / "var/lib/amqtt-durable/attach.token"
    reader = Reader(tmp_path, terminals)

    monkeypatch.chdir(server)
    Path("backend.py").write_text(printed("embedding", "backend.py"))
    Path("acl").write_text(printed("acl", "acl"))
    reader.follow(production.split("## 4. ")[0].partition("# Create the environment")[2])
    reader.follow(attach.split("\n## ")[1])
    kitchen = kitchen_device(reader)
    with service(reader, "amqtt-durable"), service(reader, "backend"), kitchen:
        kitchen.subscribe("cmd/kitchen").deliver("sensors/kitchen", 1)
        assert kitchen.take(1) == [b"on"]
        kitchen.settle()

    reader.follow(accept)
    reader.follow(give_url)
    with service(reader, "amqtt-durable"), kitchen:
        kitchen.deliver("sensors/kitchen", 22)
        for file in ("backend.py", "ca.crt", tokens, tmp_path / "var/lib/backend/readings.db"):
            shutil.copy(file, other)
        with program_on_its_host(reader, terminals, start):
            assert kitchen.take(1) == [b"off"]
            reader.follow(replicas)
            assert f" on {socket.gethostname()}" in reader.printed
            reader.follow(add_token)
            _, new_token = tokens.read_text().split()
            (other / "attach.token").write_text(new_token)
            reader.follow(remove_token)
            assert tokens.read_text().split() == [new_token]
            kitchen.deliver("sensors/kitchen", 3)
            assert kitchen.take(1) == [b"on"]
    assert readings(other / "readings.db") == [("kitchen", value) for value in (1, 22, 3)]
    assert reader.localized("attached to https://mqtt.example.com:8443") in (
        (other / "log").read_text()
    )
