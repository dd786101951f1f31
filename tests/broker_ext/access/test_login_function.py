"""``DurableBroker(login=...)`` checks logins against the program's own users."""

import asyncio
import hashlib
import sqlite3
import sys
import threading
from contextlib import closing

import pytest

from broker_ext import DurableBroker
from broker_ext.access import login_queue
from broker_ext.admin.health import Health
from broker_ext.admin.problems import problems
from broker_ext.hosting.broker import checked_config
from broker_ext.plugin import login_function
from broker_ext.testing import isolated
from broker_ext.wire import ConnectWill, Reason
from tests.broker_ext.access.deployment import MTLS, TLS, dial, may_publish, started, users, write
from tests.support.amqtt_broker import ANONYMOUS
from tests.support.garbage import collector_off, count_new
from tests.support.manual import made_by
from tests.support.mqtt import REFUSES, will
from tests.support.waiting import until


def plain(user, password, client_id):
    assert threading.current_thread().name == "login"
    return (password, client_id) in [("pw", user), ("pw", "shared")]


async def awaited(user, password, client_id):
    await asyncio.sleep(0)
    return (password, client_id) == ("pw", user)


class Accounts:
    def __init__(self):
        self.lock = threading.Lock()  # cannot be copied

    async def __call__(self, *login):
        return awaited(*login)


def with_login(login, config=None, **options):
    options |= {"login": login, "durability": "os", **REFUSES}
    return started(checked_config("data", "127.0.0.1:0", config, options))


async def reason(broker, user, **options):
    return (await broker.login(user, version=5, **options)).connack.reason


async def warnings(broker, folder):
    is_ready, report = await Health(broker.core, folder, lambda: True).ready()
    assert is_ready
    return {one["name"]: one["reason"] for one in report["checks"] if one["state"] == "warning"}


@pytest.mark.parametrize("login", [plain, awaited, Accounts()])
async def test_only_the_function_admits_clients(login):
    async with with_login(login, {"plugins": ANONYMOUS}) as broker:
        assert await broker.admits(b"alice")
        for password in (b"wrong", b"pw\xff", None):
            assert (
                await reason(broker, b"bob", password=password) == Reason.BAD_USER_NAME_OR_PASSWORD
            )
        assert not await broker.admits(b"bob", client_id=b"other")
        assert not await broker.admits(None)
        assert broker.plugin.check() == [
            "listener 'default' admits users accepted by the login function"
        ]
    await until(lambda: all(one.name != "login" for one in threading.enumerate()))


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_function_that_raises_frees_the_will_without_the_garbage_collector(is_async):
    def fail(_user, _password, _client_id):
        raise ConnectionError

    async def fail_in_coroutine(*login):
        fail(*login)

    async with with_login(fail_in_coroutine if is_async else fail) as broker:
        with collector_off():
            refusal = await reason(broker, b"alice", will=will(b"gone", bytes(50_000)))
            assert refusal == Reason.SERVER_UNAVAILABLE
            await until(lambda: count_new(ConnectWill) == 0, timeout_s=5)


@pytest.mark.parametrize("fault", [int, sys.exit, str, len, {}.get])
async def test_a_faulty_function_admits_nobody_and_allows_no_more_guesses(fault, caplog):
    async with with_login(lambda _, password, __: fault(password), max_failed_logins=2) as broker:
        reasons = [await reason(broker, b"alice", password=b"sesame%d" % n) for n in range(3)]
    assert reasons == [*[Reason.SERVER_UNAVAILABLE] * 2, Reason.CONNECTION_RATE_EXCEEDED]
    assert caplog.text.count("because the login function") == 1
    assert "'alice', because the login check has failed (the check may be down" in caplog.text
    assert "sesame" not in caplog.text


async def test_an_exception_of_a_plugin_counts_as_a_failed_login(monkeypatch, tmp_path):
    async def authenticate(_self, *, session):
        raise KeyError(session.username)

    monkeypatch.setattr(login_function.FunctionLogin, "authenticate", authenticate)
    async with with_login(plain, max_failed_logins=1) as broker:
        assert await reason(broker, b"alice") == Reason.SERVER_UNAVAILABLE
        assert await reason(broker, b"bob") == Reason.CONNECTION_RATE_EXCEEDED
        assert "logins" in await warnings(broker, tmp_path)


async def test_health_warns_from_a_failure_of_the_function_until_a_client_gets_in(tmp_path):
    passwords = {"alice": "pw"}
    async with with_login(lambda user, password, _: passwords[user] == password) as broker:
        assert not await broker.admits(b"alice", password=b"wrong")
        assert "logins" not in await warnings(broker, tmp_path)
        assert await reason(broker, b"bob") == Reason.SERVER_UNAVAILABLE
        assert not await broker.admits(b"alice", password=b"wrong")
        assert "the login check has failed" in (await warnings(broker, tmp_path))["logins"]
        assert await broker.admits(b"alice")
        assert "logins" not in await warnings(broker, tmp_path)


@pytest.mark.parametrize("login", ["users.check", False, lambda _user, _password: True])
def test_an_unusable_function_is_refused_by_the_constructor(login):
    with pytest.raises(ValueError, match="user, password, client_id"):
        DurableBroker("data", login=login)


async def test_the_user_gets_its_acl_and_owns_its_session():
    write("acl", "pattern write sensors/%u")
    async with with_login(plain, access={"acl_file": "acl"}) as broker:
        alice = await broker.login(b"alice", client_id=b"shared", version=5)
        assert await reason(broker, b"bob", client_id=b"shared") == Reason.NOT_AUTHORIZED
        assert await may_publish(alice, b"sensors/alice")
        assert not await may_publish(alice, b"sensors/bob")


async def test_guessing_is_limited_while_a_known_device_at_that_address_is_still_checked():
    known = {("alice", "pw"), ("bob", "pw")}
    async with with_login(lambda *login: login[:2] in known, max_failed_logins=1) as broker:
        assert await broker.admits(b"alice")
        assert not await broker.admits(b"alice", password=b"guess")
        assert await reason(broker, b"bob") == Reason.CONNECTION_RATE_EXCEEDED
        assert await broker.admits(b"alice")
        known.clear()
        assert await reason(broker, b"alice") == Reason.BAD_USER_NAME_OR_PASSWORD


async def test_a_password_file_does_not_bypass_the_function(caplog):
    write("passwd", users("alice"))
    async with with_login(plain, access={"password_file": "passwd"}) as broker:
        assert await broker.admits(b"alice")
        assert not await broker.admits(b"alice", client_id=b"other")
        assert not await broker.admits(b"bob")
    assert "both the password file and the login function" in caplog.text


async def test_logins_that_skip_the_function_are_announced(ca, caplog):
    access = {"listeners": {"default": {"allow_anonymous": True}, "tls": MTLS}}
    async with with_login(plain, listeners={"tls": TLS}, access=access) as broker:
        assert await broker.admits(None)
        assert not await broker.admits(b"alice", password=b"wrong")
        assert await broker.admits(None, "tls", tls=ca.issue("lamp"), client_id=b"lamp")
    assert "'default' does not ask the login function about clients with no user" in caplog.text
    assert "'tls' does not ask the login function about clients with a certificate" in caplog.text


async def test_a_queue_is_reported_and_a_departed_client_is_skipped(monkeypatch, tmp_path):
    monkeypatch.setattr(login_function, "ASYNC_CALLS_MAX", 1)
    for name, seconds in {
        "REVIEW_S": 0.01,
        "REPORT_S": 0,
        "HANGING_S": 600,
        "STALLED_S": 600,
    }.items():
        monkeypatch.setattr(login_queue, name, seconds)
    asked, may_answer = [], asyncio.Event()

    async def login(user, *_):
        asked.append(user)
        return await may_answer.wait()

    async with with_login(login) as broker:
        first = asyncio.create_task(broker.admits(b"first"))
        await until(lambda: asked)
        leaving = asyncio.create_task(broker.admits(b"leaving"))
        await until(
            lambda: any(broker.core.events.problems.current(broker.core.clock.now_ms(), ()))
        )
        (row,) = (await problems(broker.core))["problems"]
        assert row["kind"] == "login_queue"
        assert "up to 1 at a time" in row["text"]
        assert "failing or overloaded" in row["text"]
        assert "login_queue" in (await warnings(broker, tmp_path))["logins"]
        leaving.cancel()
        broker.clients[-1].abort()
        await until(lambda: len(broker.core.connection_set.connections) == 1)
        may_answer.set()
        assert await first
        assert await broker.admits(b"last")
    assert asked == ["first", "last"]


async def test_hanging_threads_have_a_limit_and_do_not_delay_the_stop(monkeypatch):
    monkeypatch.setattr(login_function, "THREADS_MAX", 1)
    is_called, may_return = threading.Event(), threading.Event()
    tasks = asyncio.all_tasks()
    async with with_login(lambda *_: is_called.set() or may_return.wait()) as broker:
        stuck = asyncio.create_task(broker.admits(b"stuck"))
        await until(is_called.is_set)
        assert await reason(broker, b"alice") == Reason.SERVER_UNAVAILABLE
        stuck.cancel()
    may_return.set()
    await until(lambda: asyncio.all_tasks() <= tasks)  # the handshake ends with its call


async def test_a_device_whose_calls_hang_leaves_threads_for_other_devices(monkeypatch):
    monkeypatch.setattr(login_function, "THREADS_MAX", 4)
    hanging, may_return = [], threading.Event()

    def login(user, *_):
        return user != "stuck" or hanging.append(user) or may_return.wait()

    tasks = asyncio.all_tasks()
    async with with_login(login) as broker:
        stuck = [asyncio.create_task(broker.admits(b"stuck")) for _ in range(2)]
        await until(lambda: len(hanging) == 2)
        assert await reason(broker, b"stuck") == Reason.SERVER_UNAVAILABLE
        assert await broker.admits(b"alice")
        for task in stuck:
            task.cancel()
    may_return.set()
    await until(lambda: asyncio.all_tasks() <= tasks)


@pytest.mark.parametrize(
    ("options", "admitted"), [({}, [True, False, False]), ({"login": None}, [True, True, True])]
)
async def test_the_program_of_the_manual_keeps_its_function_in_a_test(options, admitted):
    application = made_by("users", "broker")
    with closing(sqlite3.connect("fleet.db")) as db, db:
        db.execute("INSERT INTO devices VALUES ('lamp', ?)", [hashlib.sha256(b"pw").hexdigest()])
    with isolated(application, **options) as broker:
        async with broker:
            for user, expected in zip((b"lamp", b"pump", None), admitted, strict=True):
                client = await dial(broker.port)
                connack = await client.connect(user or b"guest", user=user, password=user and b"pw")
                client.abort()
                assert (connack.reason == 0) == expected
