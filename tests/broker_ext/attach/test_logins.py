"""``AttachedLogin`` asks the program that runs the handlers, and admits nobody without it."""

import asyncio
import os
import re

import pytest

from broker_ext import DurableBroker
from broker_ext.admin.errors import CannotOperate
from broker_ext.admin.health import Health
from broker_ext.admin.problems import problems_of
from broker_ext.attach.broker_side.logins import QUIET_S, RemoteLogins
from broker_ext.attach.frames import LoginRequest
from broker_ext.plugin.login_function import ASYNC_CALLS_MAX, PLAIN_CALLS_MAX, LoginCaller
from broker_ext.wire import Connect, Reason, encode
from tests.broker_ext.attach.programs import Host, kill, restart
from tests.support.mqtt import REFUSES
from tests.support.waiting import until

CONFIG = {"plugins": {"broker_ext.AttachedLogin": {}}}


def check(_user, password, _client_id):
    return {"right": True, "wrong": False, "odd": "yes"}[password]


async def reason(server, password, user=b"alice", client_id=b"lamp"):
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(encode(Connect(5, client_id, True, 0, user, password), 5))
    connack = await reader.readexactly(4)
    writer.close()
    return connack[3]


@pytest.mark.unix_socket
async def test_only_the_function_of_an_attached_program_admits(tmp_path, monkeypatch, caplog):
    async with DurableBroker(tmp_path, bind="127.0.0.1:0", config=CONFIG, **REFUSES) as server:
        early = asyncio.create_task(reason(server, b"right"))
        await until(lambda: server.plugin.broker.connection_set.connections)
        async with DurableBroker(tmp_path, config=CONFIG, login=check, attach=True):
            assert await early == 0
            assert await reason(server, b"wrong") not in {0, Reason.SERVER_UNAVAILABLE}
            assert await reason(server, None, user=None) != 0
            for password in (b"odd", b"hunter2"):
                assert await reason(server, password) == Reason.SERVER_UNAVAILABLE
        monkeypatch.setattr("broker_ext.attach.broker_side.logins.WAIT_S", 0.01)
        async with DurableBroker(tmp_path, attach=True):
            assert await reason(server, b"right") == Reason.SERVER_UNAVAILABLE
    assert "hunter2" not in caplog.text


async def test_the_same_file_serves_an_embedded_program(tmp_path):
    async with DurableBroker(tmp_path, bind="127.0.0.1:0", config=CONFIG, login=check) as server:
        assert (await reason(server, b"right"), await reason(server, b"wrong") > 0) == (0, True)


@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_login_passes_to_the_next_process_unless_it_may_be_fatal(
    broker, monkeypatch, is_killed
):
    async def hangs(*arguments):
        calls.append(arguments)
        await asyncio.Event().wait()

    monkeypatch.setattr("broker_ext.attach.program_side.program.CANCEL_S", 0.01)
    calls, limits = [], []
    logins = RemoteLogins(limits.append)
    host = Host(broker.core, logins)
    await host.start(None, login=(older := LoginCaller(check)))
    newest = await host.start(None, login=LoginCaller(hangs))
    asking = asyncio.create_task(logins.ask(LoginRequest("alice", "right", "lamp")))
    await until(lambda: calls)
    await (kill(newest) if is_killed else newest.stop())
    assert getattr(await asking, "result", None) == (None if is_killed else "accepted")
    assert limits == [PLAIN_CALLS_MAX, ASYNC_CALLS_MAX, PLAIN_CALLS_MAX]
    older.close()


async def test_a_missing_login_function_is_a_problem(broker):
    host = Host(broker.core, RemoteLogins(lambda _: None))
    await host.attachments.look()
    broker.clock.advance(ms=30_000)
    await host.attachments.look()
    assert [one["kind"] for one in problems_of(broker.core, b"")] == ["program_absent"]
    await host.start(None, login=LoginCaller(check))
    await host.attachments.look()
    assert not problems_of(broker.core, b"")


async def test_logins_pass_a_silent_process(broker, monkeypatch):
    async def hangs(*arguments):
        calls.append(arguments)
        await asyncio.Event().wait()

    async def accepts(*_):
        return True

    monkeypatch.setattr("broker_ext.attach.broker_side.logins.LOOK_S", 0.01)
    calls, logins, request = [], RemoteLogins(lambda _: None), LoginRequest("alice", "a", "lamp")
    host = Host(broker.core, logins)
    for function in (accepts, hangs):
        await host.start(None, login=LoginCaller(function))
    early = asyncio.create_task(logins.ask(request))
    await until(lambda: calls)
    host.attachments._programs[-1].link.silent_s = QUIET_S + 1
    replies = await asyncio.gather(early, logins.ask(request))
    assert ([one.result for one in replies], len(calls)) == (["accepted"] * 2, 1)


async def test_the_broker_reports_a_login_function_that_it_would_not_ask(broker, caplog):
    host = Host(broker.core)
    for _ in range(2):
        with pytest.raises(CannotOperate):
            await host.start(None, login=LoginCaller(check))
        await host.attachments.look()
        assert [one["kind"] for one in problems_of(broker.core, b"")] == ["program_absent"]
    assert caplog.text.count("admitted without that function") == 1
    broker.clock.advance(ms=30_000)
    await host.attachments.look()
    assert not problems_of(broker.core, b"")


async def test_waiting_for_a_program_is_no_slow_login(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("broker_ext.attach.broker_side.logins.WAIT_S", 0.05)
    for name in ("SLOW_S", "REVIEW_S", "REPORT_S"):
        monkeypatch.setattr(f"broker_ext.access.login_queue.{name}", 0.01)
    async with DurableBroker(tmp_path, bind="127.0.0.1:0", config=CONFIG, **REFUSES) as server:
        fleet = [reason(server, b"right", b"u%d" % n, b"d%d" % n) for n in range(12)]
        assert set(await asyncio.gather(*fleet)) == {Reason.SERVER_UNAVAILABLE}
        assert not problems_of(server.plugin.broker, b"")
    assert "too slow" not in caplog.text


class Replicas:
    """Programs whose login function accepts the password that they were started with.

    cut_off: the hosts without a database.
    """

    def __init__(self, broker):
        self.logins, self.cut_off, self.asked = RemoteLogins(lambda _: None), set(), []
        self.host = Host(broker.core, self.logins)

    async def start(self, name, word="right", **code):
        async def check(_user, given, _client_id):
            self.asked.append(name)
            if name in self.cut_off:
                raise ConnectionError
            return given == word

        on = name, "192.0.2.1"
        return await self.host.start(print, login=LoginCaller(check), on=on, **code)

    async def ask(self, word="right"):
        self.asked.clear()
        return (await self.logins.ask(LoginRequest("alice", word, "lamp"))).result


async def test_logins_follow_the_handlers(broker):
    replicas = Replicas(broker)
    production = await replicas.start("a")
    await replicas.start("a", "staging", timeout=5)
    assert (await replicas.ask(), await replicas.ask("staging")) == ("accepted", "refused")
    await production.stop()
    assert (await replicas.ask(), await replicas.ask("staging")) == ("refused", "accepted")


async def test_after_a_failed_check_only_the_same_version_may_accept(broker, caplog):
    replicas = Replicas(broker)
    await replicas.start("a")
    await replicas.start("laptop", "test", timeout=5)
    await replicas.start("b", "stale")
    assert (await replicas.ask("stale"), replicas.asked) == ("refused", ["a"])
    replicas.cut_off.add("a")
    assert (await replicas.ask("test"), replicas.asked) == ("failed", ["a", "b"])
    assert await replicas.ask("stale") == "accepted"
    assert re.search(r"fails in process \d+ on a; process \d+ on b accepts instead", caplog.text)


async def test_health_names_the_host_whose_login_check_fails(broker, tmp_path):
    replicas = Replicas(broker)
    await replicas.start("web-1")
    replicas.cut_off.add("web-1")
    await replicas.ask()
    broker.core.events.problems.login_check_failed(broker.clock.now_ms())
    _, report = await Health(broker.core, tmp_path, lambda: True).ready()
    assert f"has failed in process {os.getpid()} on web-1" in str(report["checks"])


async def test_a_canary_that_returns_first_to_a_restarted_broker_gets_no_login(broker, monkeypatch):
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.RETURN_S", 3600)
    replicas = Replicas(broker)
    await replicas.start("a")
    canary = await replicas.start("a", "staging", timeout=5)
    host = await restart(broker, canary, logins=(logins := RemoteLogins(lambda _: None)))
    assert not logins.has_program
    host.attachments._all_have_returned()
    assert logins.has_program
