"""The processes below a supervisor, as /proc shows them."""

import os
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

PROC = Path("/proc")


def _status(pid):
    """State and parent. Raises OSError if the process is gone."""
    state, parent, *_ = (PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
    return state, int(parent)


def is_running(pid):
    with suppress(OSError):
        return _status(pid)[0] != "Z"
    return False


def descendants(pid):
    children = defaultdict(list)
    for folder in PROC.glob("[0-9]*"):
        with suppress(OSError):
            children[_status(folder.name)[1]].append(int(folder.name))
    found = list(children[pid])
    for child in found:
        found.extend(children[child])
    return found


def with_file_in(folder, pids):
    """Those of the processes that have a file open somewhere in a folder."""
    return [pid for pid in pids if any(file.is_relative_to(folder) for file in _open_files(pid))]


def _open_files(pid):
    files = []
    with suppress(OSError):
        for link in (PROC / str(pid) / "fd").iterdir():
            with suppress(OSError):
                files.append(link.readlink())
    return files


def named(name, pids):
    found = []
    for pid in pids:
        with suppress(OSError):
            if (PROC / str(pid) / "comm").read_text().strip() == name:
                found.append(pid)
    return found


def send(pids, number):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
