"""The link with the admin token reaches a terminal, and no log or pipe."""

import os
import pty
import re
import signal
import subprocess
import sys
from functools import partial
from io import StringIO
from pathlib import Path
from urllib.parse import unquote

import pytest

from tests.broker_ext.admin.http_api import admin_listener_of
from tests.support.ports import HOST, free_port
from tests.support.processes import COMMAND, background

PROGRAM = """
from broker_ext import DurableBroker
DurableBroker(bind="127.0.0.1:0", data="data", admin={"bind": "127.0.0.1:0"}).run()
"""
SERVE = (*COMMAND, "serve", "--data", "data", "--admin", f"{HOST}:0")


@pytest.mark.campaign
@pytest.mark.linux("shards")
@pytest.mark.parametrize("way", ["serve", "shards", "program"])
def test_each_way_to_start_prints_the_link_on_a_terminal(tmp_path, monkeypatch, way):
    monkeypatch.chdir(tmp_path)
    serve = (*SERVE, "--bind", f"{HOST}:{free_port()}")
    ways = {"serve": serve, "shards": (*serve, "--shards", "2")}
    command = ways.get(way, (sys.executable, "-c", PROGRAM))
    screen, terminal = pty.openpty()
    streams = {"stdin": terminal, "stdout": terminal, "stderr": subprocess.PIPE}
    with os.fdopen(screen) as shown, background(command, **streams) as process:
        os.close(terminal)
        link = next(line for line in shown if "#token=" in line)
        process.send_signal(signal.SIGTERM)
        log = process.stderr.read().decode()
    token = Path("data/admin.token").read_text().strip()
    assert re.fullmatch(rf"open the dashboard at http://{HOST}:\d+/#token={token}\n", link)
    assert token not in log


@pytest.mark.parametrize(
    ("terminals", "options", "is_printed"),
    [
        (["stdin", "stdout"], {}, True),
        (["stdin"], {}, False),
        (["stdout"], {}, False),
        (["stdin", "stdout"], {"behind_proxy": True}, False),
    ],
)
async def test_only_a_person_at_the_host_gets_the_link(
    broker, tmp_path, monkeypatch, terminals, options, is_printed
):
    token = "a token with spaces, # and %"  # noqa: S105
    (tmp_path / "admin.token").write_text(token)
    for name in ("stdin", "stdout"):
        monkeypatch.setattr(sys, name, StringIO())
        getattr(sys, name).isatty = partial(bool, name in terminals)
    async with admin_listener_of(broker, tmp_path, **options) as operator:
        operator.listener.print_link()
    printed = sys.stdout.getvalue().split()
    assert [unquote(word.partition("#token=")[2]) for word in printed[-1:]] == [token] * is_printed
