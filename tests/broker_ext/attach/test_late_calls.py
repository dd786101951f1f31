"""``publish`` and ``cancel`` while the broker is frozen, slow or absent."""

import asyncio
import threading
import time
from contextlib import contextmanager, suppress

import pytest

from broker_ext import BrokerUnavailable, DurableBroker, StoreUnavailable
from broker_ext.attach.link import PUBLISHES_MAX
from broker_ext.attach.program_side import remote
from broker_ext.attach.program_side.waits import CHANGES_MAX
from broker_ext.inline.publishing import LocalPublisher
from broker_ext.routing.waiting_calls import StoppedBeforeCommit
from tests.support.waiting import until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]

ATTACHED = ["started", "without a start", "blocking"]


@pytest.fixture
def got():
    return []


@pytest.fixture
def server(tmp_path, got):
    server = DurableBroker(tmp_path / "data", bind="127.0.0.1:0", durability="os")
    server.handler("valve", "cmd/#")(lambda message: got.append(message.payload))
    server.start_thread()
    yield server
    server.stop_thread()


@pytest.fixture
async def call(way, server, tmp_path):
    """Return a function that calls a method in one way, and returns something to await."""
    broker = server if way == "embedded" else DurableBroker(tmp_path / "data", attach=True)

    def call(name, *arguments, **options):
        if way in {"embedded", "blocking"}:
            return asyncio.to_thread(getattr(broker, f"{name}_blocking"), *arguments, **options)
        return getattr(broker, name)(*arguments, **options)

    if way == "started":
        async with broker:
            yield call
    else:
        yield call


@contextmanager
def frozen(server):
    has_begun, has_ended = threading.Event(), threading.Event()
    server._instance.loop.call_soon_threadsafe(lambda: (has_begun.set(), has_ended.wait()))
    has_begun.wait()
    try:
        yield
    finally:
        has_ended.set()


async def call_late(server, call, monkeypatch, **options):
    """Publish to a broker that stays frozen for 0.2 s after the call."""
    has_called, monotonic = threading.Event(), remote.SystemClock().monotonic
    monkeypatch.setattr(
        "broker_ext.hosting.broker._monotonic", lambda: (monotonic(), has_called.set())[0]
    )
    with frozen(server):
        calling = asyncio.ensure_future(call("publish", "cmd/1", "open", **options))
        await until(has_called.is_set)
        called_ms = server.plugin.broker.clock.now_ms()
        await asyncio.sleep(0.2)
    await calling
    return called_ms


@pytest.mark.main_path
@pytest.mark.parametrize("way", [*ATTACHED, "embedded"])
@pytest.mark.parametrize(
    "options", [{}, {"qos": 0}, {"retain": True}, {"delay": 0.05}], ids="".join
)
async def test_an_expiry_counts_from_the_call(server, call, got, monkeypatch, options):
    await call_late(server, call, monkeypatch, expiry=0.1, **options)
    await call("publish", "cmd/1", "end", **options | {"retain": False})
    assert await until(lambda: got) == [b"end"]
    assert not server.retained("#")


@pytest.mark.parametrize("way", [*ATTACHED, "embedded"])
async def test_a_late_message_within_its_expiry_arrives(server, call, got, monkeypatch):
    await call_late(server, call, monkeypatch, expiry="1h")
    assert await until(lambda: got) == [b"open"]


@pytest.mark.parametrize("way", [*ATTACHED, "embedded"])
async def test_a_delay_counts_from_the_call(server, call, monkeypatch):
    before_ms = server.plugin.broker.clock.now_ms()
    called_ms = await call_late(server, call, monkeypatch, delay="1h")
    assert before_ms <= server.plugin.broker.release.next_due_ms - 3_600_000 <= called_ms


@pytest.mark.parametrize("way", ["started"])
async def test_equal_delays_keep_the_order_of_their_calls(call, got):
    await asyncio.gather(*(call("publish", "cmd/1", n, delay=0.1) for n in range(2000)))
    await until(lambda: len(got) == 2000)
    assert list(map(int, got)) == list(range(2000))


async def test_the_wait_for_a_slow_store_counts_for_the_expiry(tmp_path, got, monkeypatch):
    server = DurableBroker(tmp_path / "data", bind="127.0.0.1:0", durability="os")
    server.handler("valve", "cmd/#")(lambda message: got.append(message.payload))
    async with server:
        with monkeypatch.context() as slow:
            answers = iter([False, True])
            slow.setattr(LocalPublisher, "_has_capacity", lambda _: next(answers))
            slow.setattr(LocalPublisher, "_next_capacity", lambda *_, **__: asyncio.sleep(0.1))
            await server.plugin.publish("cmd/1", "open", expiry=0.05)
        await server.publish("cmd/1", "end")
        assert await until(lambda: got) == [b"end"]


@pytest.mark.parametrize("way", ATTACHED)
async def test_a_call_gives_up_and_the_thawed_broker_ignores_it(server, call, got, monkeypatch):
    await call("publish", "cmd/1", "close", delay="1h", key="valve")
    with frozen(server), monkeypatch.context() as brief:
        brief.setattr(remote, "ANSWER_S", 0.1)
        for arguments in [("publish", "cmd/1", "open"), ("cancel", "valve")]:
            with pytest.raises(BrokerUnavailable, match="answer"):
                await call(*arguments)
        await asyncio.sleep(0.01)  # a timer may be early by the clock's resolution
    await call("publish", "cmd/1", "end")
    assert await until(lambda: got) == [b"end"]
    assert await call("cancel", "valve")


@pytest.mark.parametrize("way", ATTACHED[:2])
async def test_the_calls_of_a_burst_give_up_together(server, call, way, monkeypatch):
    """Those that have waited for their turn all the time are not even sent."""
    at_a_time = PUBLISHES_MAX if way == "started" else CHANGES_MAX
    now_s = remote.SystemClock().monotonic()
    clock = [now_s]
    monkeypatch.setattr(remote, "ANSWER_S", 0.1)
    monkeypatch.setattr("storage.system.clock._uptime_s", lambda: clock[0])
    with frozen(server):
        calls = [asyncio.ensure_future(call("publish", "cmd/1")) for _ in range(3 * at_a_time)]
        await asyncio.sleep(0)
        clock[0] += 0.2
        monkeypatch.setattr(remote, "connect_link", None)  # a later attempt is a TypeError
        await asyncio.wait(calls)
    assert all(isinstance(one.exception(), BrokerUnavailable) for one in calls[at_a_time:])
    assert all(isinstance(one.exception(), StoreUnavailable) for one in calls[at_a_time:])
    assert all(one.exception() for one in calls)


@pytest.mark.parametrize("way", ["started"])
async def test_calls_to_a_frozen_broker_do_not_pile_up(server, call, monkeypatch):
    with frozen(server), monkeypatch.context() as brief:
        brief.setattr(remote, "ANSWER_S", 0.1)
        with pytest.raises(BrokerUnavailable):
            await call("publish", "other", bytes(10_000_000))
        with pytest.raises(StoreUnavailable):
            await call("publish", "other")

    async def is_accepted():
        with suppress(StoreUnavailable):
            return not await call("cancel", "valve")

    await until(is_accepted)


@pytest.mark.parametrize("way", ["without a start"])
async def test_a_burst_may_take_longer_than_the_limit_while_the_broker_answers(call, monkeypatch):
    monkeypatch.setattr("broker_ext.attach.program_side.waits.CHANGES_MAX", 1)
    uptime_s, publish, ahead_s = remote.SystemClock().monotonic(), LocalPublisher.publish, [0]

    async def publish_slowly(*arguments, **options):
        ahead_s[0] += remote.ANSWER_S / 3
        await publish(*arguments, **options)

    began_s = time.monotonic()
    monkeypatch.setattr(LocalPublisher, "publish", publish_slowly)
    monkeypatch.setattr(
        "storage.system.clock._uptime_s", lambda: uptime_s + time.monotonic() - began_s + ahead_s[0]
    )
    await asyncio.gather(*(call("publish", "other") for _ in range(6)))
    assert ahead_s[0] > remote.ANSWER_S


@pytest.mark.parametrize("way", ATTACHED)
@pytest.mark.parametrize("error", [StoreUnavailable("no disk"), StoppedBeforeCommit("no commit")])
async def test_only_a_call_without_effect_raises_store_unavailable(call, monkeypatch, error):
    async def fail(*_, **__):
        raise error

    monkeypatch.setattr(LocalPublisher, "publish", fail)
    with pytest.raises(BrokerUnavailable, match=str(error)) as raised:
        await call("publish", "cmd/1")
    assert isinstance(raised.value, RuntimeError)
    assert isinstance(raised.value, StoreUnavailable) == isinstance(error, StoreUnavailable)


@pytest.mark.parametrize("way", ATTACHED)
async def test_without_a_broker_a_call_has_no_effect(server, call):
    await asyncio.to_thread(server.stop_thread)
    for arguments in [("publish", "cmd/1"), ("cancel", "valve")]:
        with pytest.raises(BrokerUnavailable) as raised:
            await call(*arguments)
    assert isinstance(raised.value, StoreUnavailable)


@pytest.mark.parametrize("way", ["started", "embedded"])
async def test_an_unknown_argument_is_named(call):
    with pytest.raises(TypeError, match=r"publish\(\) has no argument 'expires'"):
        await call("publish", "cmd/1", expires=1)
