"""`forget` with a real broker process, and on its store alone."""

import json
import signal
from pathlib import Path

import pytest

from tests.support.device import Device
from tests.support.processes import run, serving


@pytest.mark.thorough
@pytest.mark.parametrize("store", ["lmdb", "sqlite"])
def test_sessions_are_deleted_with_a_broker_and_without(tmp_path: Path, store: str) -> None:
    data = ("--data", str(tmp_path / "data"))
    serve = ("--bind", "127.0.0.1:0", "--store", store, "--durability", "os", *data)
    with serving(*serve) as broker:
        port = broker.address[1]
        for name in ("a", "b", "c"):
            Device(port, name).connect().subscribe("t").disconnect()
        gone = run("forget", "a", *data)
        assert (gone.code, gone.out.splitlines()[-1]) == (0, "1 session deleted"), gone
        gone = run("forget", "a", "--json", *data)
        assert (gone.code, json.loads(gone.out)) == (1, {"forgotten": 0})
        assert Device(port, "a").connect().session_present is False
        watcher = Device(port, "watcher").connect().subscribe("gone")
        dying = Device(port, "b")
        dying.paho.will_set("gone", "of b", 1)
        dying.connect()
        assert dying.session_present
        broker.signal(signal.SIGKILL)
    for device in (watcher, dying):
        device.wait_until_closed()
    gone = run("forget", "b", "--json", *data)
    assert (gone.code, json.loads(gone.out)) == (0, {"forgotten": 1}), gone
    # Like `forget`, `assign` exits with 1 if the stopped store has no such session.
    assigned = run("assign", "nobody", "--to", "ann", "--json", *data)
    assert (assigned.code, json.loads(assigned.out)) == (1, {"assigned": 0}), assigned
    with serving(*serve) as broker:
        port = broker.address[1]
        assert Device(port, "b").connect().session_present is False, (
            "the session is gone, although its will has not been published yet"
        )
        watcher = Device(port, "watcher").connect()
        assert watcher.session_present
        assert watcher.texts(1) == ["of b"], "the will of a deleted session is still published"
        broker.signal(signal.SIGTERM)
    # The records of a and b hold only the notice of their reset, and do not count as sessions.
    gone = run("forget", "--anonymous", "--older-than", "0d", *data)
    assert (gone.code, gone.out.splitlines()[-1]) == (0, "2 sessions deleted"), "c and watcher"


@pytest.mark.parametrize("arguments", [[], ["a", "--user", "ann"], ["a", "--older-than", "3d"]])
def test_missing_or_conflicting_session_selectors_exit_with_code_2(arguments: list[str]) -> None:
    assert run("forget", *arguments).code == 2
