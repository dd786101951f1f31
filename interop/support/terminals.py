"""The terminals in which a reader types the commands of the manual."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S

SERVERS = ("amqtt-durable serve$", "python backend.py$", "uvicorn ")
"""The commands that keep running in the first terminal."""


class Terminals:
    """The reader's two terminals. The programs in them default to a free port instead of 1883."""

    def __init__(self, folder):
        self.port = free_port()
        self.broker = None
        self._exports = []
        ours = shlex.quote(str(Path(sys.executable).with_name("amqtt-durable")))
        options = f"--bind 127.0.0.1:{self.port} --admin 127.0.0.1:0"
        scripts = {
            "amqtt-durable": f'[ "$*" != serve ] || set -- serve {options}\nexec {ours} "$@"',
            "uvicorn": f'exec {shlex.quote(sys.executable)} -m uvicorn "$@"',
            "systemctl": "",
        }
        for name in ("mosquitto_pub", "mosquitto_sub"):
            program = shutil.which(name) or pytest.skip(f"there is no {name} here")
            scripts[name] = f'exec {program} -h 127.0.0.1 -p {self.port} "$@"'
        folder.mkdir()
        for name, script in scripts.items():
            (folder / name).write_text(f"#!/bin/sh\n{script}\n")
            (folder / name).chmod(0o755)
        path = os.pathsep.join((str(folder), str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment = {**os.environ, "PATH": path, "PYTHONUNBUFFERED": "1"}

    def type(self, commands):
        """Run commands and return their output. A final broker replaces the running broker."""
        last = commands.splitlines()[-1]
        if not re.match("|".join(SERVERS), last):
            process = self.start(commands, subprocess.PIPE)
            printed, _ = process.communicate(timeout=90)
            assert process.returncode == 0, commands + printed
            return printed
        self.stop(signal.SIGINT)
        self.broker = self.start(f"{commands.rstrip()} 2>&1", subprocess.PIPE)
        ready = re.compile("(?<!valid: )listening on .*; data|Uvicorn running")
        return next(line for line in self.broker.stdout if ready.search(line))

    def start(self, commands, output):
        """Start commands with the variables exported so far. The last replaces the shell."""
        *earlier, last = re.split(r"(?<!\\)\n", commands.strip())
        script = "\n".join((*self._exports, *earlier, f"exec {last}"))
        self._exports += [line for line in earlier if line.startswith("export ")]
        arguments = ["sh", "-ec", script]
        return subprocess.Popen(arguments, env=self._environment, stdout=output, text=True)

    def stop(self, number):
        if self.broker is not None:
            self.broker.send_signal(number)
            self.broker.communicate(timeout=TIMEOUT_S)
            self.broker = None
