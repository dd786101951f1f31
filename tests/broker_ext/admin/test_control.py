"""The control socket: request validation, the socket file, and some basic operations.

`echo`, `maybe` and `fails` are test operations from control_socket.py.

`controlled` serves the control socket, through which commands reach the admin API.
"""

import asyncio
import errno
import http.client
import importlib
import json
import logging
import os
import socket
import stat
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest

from broker_ext.admin.client import _UnixHttpConnection
from broker_ext.admin.control import SOCKET_NAME
from broker_ext.admin.errors import NoAnswer, NoBroker, OperationRefused
from tests.broker_ext.admin.control_socket import (
    SECRET,
    ask,
    controlled,
    post,
)
from tests.support.mqtt import Broker, running

pytestmark = pytest.mark.unix_socket

WHOLE = "a whole number from 0 to 9,223,372,036,854,775,807"


async def test_an_operation_gets_its_arguments_and_its_result_comes_back(
    broker: Broker, tmp_path: Path
) -> None:
    async with controlled(broker, tmp_path):
        assert await ask(tmp_path, "echo", word="a", times=3) == "aaa"
        assert await ask(tmp_path, "echo", word="ä€😀", loud=True) == "Ä€😀"
        assert await ask(tmp_path, "maybe") is None
        assert await ask(tmp_path, "maybe", word="x") == "x"


@pytest.mark.parametrize(
    ("name", "arguments", "code", "message"),
    [
        ("no-such", {}, 404, "there is no operation 'no-such'"),
        ("echo", {}, 400, "'word' must be given"),
        ("echo", {"word": "a", "more": 1}, 400, "there is no argument 'more'"),
        ("echo", {"core": "a", "word": "a"}, 400, "there is no argument 'core'"),
        ("echo", {"word": 1}, 400, "'word' must be text"),
        ("echo", {"word": None}, 400, "'word' must be text"),
        ("echo", {"word": "a", "times": True}, 400, f"'times' must be {WHOLE}"),
        ("echo", {"word": "a", "times": -1}, 400, f"'times' must be {WHOLE}"),
        ("trace", {"offset": 1e21}, 400, f"'offset' must be {WHOLE}"),
        ("outbox_show", {"message_id": 1 << 63}, 400, f"'message_id' must be {WHOLE}"),
        ("echo", {"word": "a", "loud": 1}, 400, "'loud' must be true or false"),
        ("maybe", {"word": 1}, 400, "'word' must be text, or null"),
        ("publish", {"topic": "a", "qos": 3}, 400, "'qos' must be 0 or 1 or 2"),
        (
            "publish",
            {"topic": "a", "user_properties": {"a": "b"}},
            400,
            "'user_properties' must be a list, with each item a list of text and text",
        ),
    ],
)
async def test_an_unknown_operation_or_invalid_argument_is_refused_with_a_reason(
    broker: Broker, tmp_path: Path, name: str, arguments: dict[str, Any], code: int, message: str
) -> None:
    async with controlled(broker, tmp_path):
        with pytest.raises(OperationRefused) as refused:
            await ask(tmp_path, name, **arguments)
    assert (refused.value.code, str(refused.value)) == (code, message)


@pytest.mark.parametrize("body", [b"{", b"[]", b"1", b"\xff", b"null"])
async def test_a_body_that_is_not_a_json_object_is_refused(
    broker: Broker, tmp_path: Path, body: bytes
) -> None:
    async with controlled(broker, tmp_path):
        status, answer = await post(tmp_path, "echo", body)
    assert status == answer["error"]["code"] == 400


@pytest.mark.parametrize(
    ("kind", "code"), [("bug", 500), ("argument", 500), ("store", 403), ("disk", 503)]
)
async def test_no_answer_has_the_text_of_an_exception(
    broker: Broker, tmp_path: Path, kind: str, code: int
) -> None:
    async with controlled(broker, tmp_path):
        status, answer = await post(tmp_path, "fails", json.dumps({"kind": kind}).encode())
        assert (await ask(tmp_path, "echo", word="on")) == "on"  # the socket still works
    assert status == answer["error"]["code"] == code
    assert SECRET not in json.dumps(answer)


async def test_a_request_that_is_too_large_is_refused(broker: Broker, tmp_path: Path) -> None:
    async with controlled(broker, tmp_path):
        with pytest.raises(NoAnswer):
            await ask(tmp_path, "echo", word="x" * (2 << 20))
        assert await ask(tmp_path, "echo", word="on") == "on"


async def test_the_socket_has_mode_600_and_is_removed_at_the_stop(
    broker: Broker, tmp_path: Path
) -> None:
    before = os.umask(0)
    try:
        async with controlled(broker, tmp_path) as control:
            assert stat.S_IMODE(control.path.stat().st_mode) == 0o600
    finally:
        os.umask(before)
    assert os.listdir(tmp_path) == []  # noqa: PTH208


async def test_a_request_without_a_running_broker_raises_no_broker(
    broker: Broker, tmp_path: Path
) -> None:
    with pytest.raises(NoBroker):
        await ask(tmp_path, "echo", word="a")
    async with controlled(broker, tmp_path):
        pass
    async with controlled(broker, tmp_path):
        await ask(tmp_path, "echo", word="a")
    with pytest.raises(NoBroker):
        await ask(tmp_path, "echo", word="a")


async def test_a_stale_socket_is_replaced_and_a_live_socket_is_kept(
    broker: Broker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(tmp_path / SOCKET_NAME))
    left.close()
    with pytest.raises(NoBroker):
        await ask(tmp_path, "echo", word="a")
    async with controlled(broker, tmp_path):
        assert await ask(tmp_path, "echo", word="a") == "a"
        async with controlled(broker, tmp_path):
            assert "another process answers there" in caplog.text
        assert await ask(tmp_path, "echo", word="b") == "b"


async def test_a_request_is_served_after_a_temporary_lack_of_file_descriptors(
    broker: Broker,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    import_module, failures = importlib.import_module, [OSError(24, "Too many open files")] * 3

    def importing(name: str) -> Any:
        if failures:
            raise failures.pop()
        return import_module(name)

    monkeypatch.setattr("broker_ext.admin.server.RETRY_S", 0.001)
    monkeypatch.setattr(importlib, "import_module", importing)
    async with controlled(broker, tmp_path):
        assert await ask(tmp_path, "echo", word="a") == "a"
    assert [r.message for r in caplog.records] == [
        "the control socket is not served yet: [Errno 24] Too many open files"
    ]


async def test_a_regular_file_at_the_socket_path_is_left_alone(
    broker: Broker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / SOCKET_NAME).write_text("mine")
    async with controlled(broker, tmp_path):
        pass
    assert (tmp_path / SOCKET_NAME).read_text() == "mine"
    assert "no control socket" in caplog.text


@pytest.mark.linux("a long address goes through /proc")
async def test_a_path_longer_than_a_unix_socket_address_works(
    broker: Broker, tmp_path: Path
) -> None:
    deep = tmp_path / ("d" * 100) / ("e" * 100)
    deep.mkdir(parents=True)
    async with controlled(broker, deep):
        assert await ask(deep, "echo", word="a") == "a"
        assert stat.S_IMODE((deep / SOCKET_NAME).stat().st_mode) == 0o600
    assert os.listdir(deep) == []  # noqa: PTH208


async def test_without_proc_a_long_path_gets_the_control_port(
    broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    deep = tmp_path / ("d" * 100) / ("e" * 100)
    deep.mkdir(parents=True)
    monkeypatch.setattr(Path, "is_dir", lambda path: path.exists() and "proc" not in path.parts)
    async with controlled(broker, deep):
        assert await ask(deep, "echo", word="a") == "a"
        assert stat.S_IMODE((deep / "control.token").stat().st_mode) == 0o600
    with pytest.raises(NoBroker):
        await ask(deep, "echo", word="a")


def without_sockets(monkeypatch, number):
    """Let the binding of Unix sockets fail, and leave a regular file, as some FUSE drivers do."""
    bind = socket.socket.bind

    def failing(self, where):
        if self.family != socket.AF_UNIX:
            return bind(self, where)
        Path(os.fsdecode(where)).touch()
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(socket.socket, "bind", failing)


@pytest.mark.parametrize("number", [errno.EOPNOTSUPP, errno.EPERM, errno.EIO])
async def test_a_file_system_without_sockets_gets_the_control_port(
    broker, tmp_path, monkeypatch, number
):
    without_sockets(monkeypatch, number)
    async with controlled(broker, tmp_path):
        assert await ask(tmp_path, "echo", word="a") == "a"
    assert os.listdir(tmp_path) == []  # noqa: PTH208


@pytest.mark.parametrize(
    ("mode", "may_write"), [(0o700, True), (0o777, True), (0o750, False), (0o755, False)]
)
async def test_the_control_port_gives_other_users_no_more_than_the_files_do(
    broker, tmp_path, monkeypatch, mode, may_write
):
    """FAT gives every file the same mode."""

    def create(file):
        fd = os.open(file, os.O_WRONLY | os.O_CREAT)
        os.fchmod(fd, mode)
        return fd

    without_sockets(monkeypatch, errno.EPERM)
    monkeypatch.setattr("broker_ext.admin.control_port.native.create_private", create)
    async with controlled(broker, tmp_path):
        assert (await ask(tmp_path, "sessions"))["sessions"] == []
        with nullcontext() if may_write else pytest.raises(OperationRefused, match="token"):
            await ask(tmp_path, "kick", client_id="nobody")


async def test_a_stale_control_port_does_not_hide_the_socket(
    broker: Broker, tmp_path: Path
) -> None:
    (tmp_path / "control.token").write_text("1 old-token")
    async with controlled(broker, tmp_path):
        assert await ask(tmp_path, "echo", word="a") == "a"


async def test_a_request_that_is_pending_at_the_stop_gets_no_response(
    broker: Broker, tmp_path: Path
) -> None:
    async with controlled(broker, tmp_path) as control:
        early = _UnixHttpConnection(tmp_path / SOCKET_NAME, 10)
        early.request("POST", "/api/echo", b"{}")
        await control.stop()
        with pytest.raises((http.client.HTTPException, OSError)):
            await asyncio.to_thread(early.getresponse)
        early.close()


# ------------------------------------------------------------------------ the operations


async def test_sessions_are_listed_in_pages(tmp_path: Path) -> None:
    async with running(history_filters=("kept/#",)) as broker, controlled(broker, tmp_path):
        for number in range(5):
            await broker.offline_session(b"s%d" % number, b"a/#")
        await broker.offline_session(b"s3", b"b")
        await broker.subscriber(b"s1", b"a/#", user=b"")
        await broker.connect(b"t1", clean=True)
        await broker.connect(b"t2", clean=True)
        publisher = await broker.connect(b"t3", clean=True)
        await publisher.deliver(b"b", b"much more")
        await publisher.deliver(b"a/b", b"1", b"2")
        await broker.core.committer.drain()
        for limit in (1, 2, 3, 8, 100):
            found: list[dict[str, Any]] = []
            after = ""
            while True:
                page = await ask(tmp_path, "sessions", after=after, limit=limit)
                assert len(page["sessions"]) <= limit
                found += page["sessions"]
                after = page["next"]
                if not after:
                    break
            names = [row["client_id"] for row in found]
            assert (names[0], names[-3:]) == ("s3", ["t1", "t2", "t3"])
            assert sorted(names[:-3]) == ["s0", "s1", "s2", "s3", "s4"]
        assert [row["kind"] for row in found] == 5 * ["durable"] + 3 * ["transient"]
        assert [row["client_id"] for row in found if row["connected"]] == ["s1", "t1", "t2", "t3"]
        assert found[0]["waits"] == 3
        with pytest.raises(OperationRefused):
            await ask(tmp_path, "sessions", after="s\ud800")


async def test_kick_ends_the_connection_and_keeps_the_session(tmp_path: Path) -> None:
    async with running() as broker, controlled(broker, tmp_path):
        client = await broker.subscriber(b"c", b"a")
        assert await ask(tmp_path, "kick", client_id="c") == {"kicked": True}
        await client.closed()
        await client.gone()
        assert (b"c", "kicked") in broker.ends
        assert await ask(tmp_path, "kick", client_id="c") == {"kicked": False}
        again = await broker.connect(b"c")
        assert again.connack.session_present


async def test_only_write_operations_are_logged_with_their_status(
    broker: Broker, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "amqtt_durable.control")
    async with controlled(broker, tmp_path):
        await ask(tmp_path, "sessions")
        await ask(tmp_path, "kick", client_id="c")
    assert [r.message for r in caplog.records] == [
        "the control socket asked for kick client_id='c': 200"
    ]


async def test_figures_reports_counters_connections_and_history(tmp_path: Path) -> None:
    async with running() as broker, controlled(broker, tmp_path):
        client = await broker.subscriber(b"c", (b"a", 2))
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1")
        await publisher.deliver(b"a", b"2", b"3", qos=2)
        await client.publishes(3)
        await broker.turns(lambda: broker.is_idle(b"c"))
        await broker.core.committer.drain()
        told = await ask(tmp_path, "figures")
        counts = told["counts"]
        assert counts["published"] == counts["delivered"] == counts["settled"] == 3
        assert told["connections"] == 2
        assert told["sessions_connected"] == {"durable": 1, "transient": 1}
        assert told["history"]["head"] == 3
        assert told["writing"] is True


async def test_history_forecasts_when_max_bytes_is_reached_from_recent_growth(
    tmp_path: Path,
) -> None:
    async with running(max_bytes=1 << 20) as broker, controlled(broker, tmp_path):
        assert (await ask(tmp_path, "history"))["full_ms"] == 0
        await broker.offline_session(b"s", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"x" * 10_000)
        await broker.core.committer.drain()
        await broker.core._sample()
        assert (await ask(tmp_path, "history"))["bytes_per_s"] == 0  # too few samples yet
        broker.clock.advance(ms=400_000)
        await broker.core._sample()
        told = await ask(tmp_path, "history")
        assert told["bytes_per_s"] == round(told["bytes"] / 400)
        left_s = ((1 << 20) - told["bytes"]) / (told["bytes"] / 400)
        assert told["full_ms"] == broker.clock.now_ms() + int(left_s * 1000)


@pytest.mark.parametrize(
    ("retain_for_s", "topic", "age_s", "is_forecast"),
    [
        pytest.param(3600, b"kept", 400, False, id="kept messages leave in time"),
        pytest.param(86_400, b"kept", 400, True, id="retain_for needs more than max_bytes"),
        pytest.param(86_400, b"kept", 80_000, False, id="the oldest messages leave soon"),
        pytest.param(86_400, b"kept", 90_000, True, id="the rate has risen"),
        pytest.param(3600, b"queued", 400, True, id="a backlog outlasts retain_for"),
    ],
)
async def test_the_forecast_knows_retain_for(tmp_path, retain_for_s, topic, age_s, is_forecast):
    """At the measured rate, the history would be full in about 11 hours."""
    options = {"max_bytes": 1 << 20, "retain_for_s": retain_for_s, "history_filters": ("kept",)}
    async with running(**options) as broker, controlled(broker, tmp_path):
        await broker.offline_session(b"s", b"queued")
        await (await broker.connect(b"p", clean=True)).deliver(topic, b"x" * 10_000)
        await broker.core._sample()
        broker.clock.advance(ms=400_000)
        await broker.core._sample()
        await ask(tmp_path, "losses")
        broker.clock.advance(ms=(age_s - 400) * 1000)
        assert bool((await ask(tmp_path, "history"))["full_ms"]) == is_forecast


async def test_hour_reports_the_increases_between_samples_and_keeps_360(tmp_path: Path) -> None:
    async with running() as broker, controlled(broker, tmp_path):
        publisher = await broker.connect(b"p", clean=True)
        for payloads in ([b"1", b"2"], [b"3"]):
            await publisher.deliver(b"a", *payloads)
            broker.clock.advance(ms=10_000)
            await broker.core._sample()
        assert (await ask(tmp_path, "hour"))["published"] == [2, 1]
        for _ in range(400):
            await broker.core._sample()
        assert len((await ask(tmp_path, "hour"))["published"]) == 360
