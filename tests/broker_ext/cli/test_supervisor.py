"""What `serve` tells systemd, over a real socket."""

import signal
import socket
from pathlib import Path

import pytest

from tests.support.processes import START_S, serving


def next_notification(systemd: socket.socket) -> str:
    """Return the next notification, skipping watchdog pings."""
    while (told := systemd.recv(4096)) == b"WATCHDOG=1":
        pass
    return told.decode()


@pytest.mark.parametrize("is_abstract", [False, True])
@pytest.mark.unix_socket
@pytest.mark.linux("systemd")
def test_systemd_gets_ready_watchdog_and_stopping_notifications(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_abstract: bool
) -> None:
    name = str(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", f"@{name}" if is_abstract else name)
    monkeypatch.setenv("WATCHDOG_USEC", "2000000")  # faster pings would fill the socket
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.settimeout(START_S)
        systemd.bind(f"\0{name}" if is_abstract else name)
        with serving("--data", str(tmp_path / "data"), "--bind", "127.0.0.1:0") as broker:
            assert next_notification(systemd) == f"READY=1\nSTATUS={broker.line}"
            assert systemd.recv(4096) == b"WATCHDOG=1"
            broker.process.send_signal(signal.SIGTERM)
            assert next_notification(systemd) == "STOPPING=1"
            assert broker.process.wait(START_S) == 0
