"""A program's calls, handlers and stop while its link stalls, is cut, or returns."""

import asyncio
import threading
import time
from contextlib import closing

import pytest

from broker_ext import BrokerUnavailable, DurableBroker, StoreUnavailable
from broker_ext.attach import tunnel
from broker_ext.attach.link import SILENCE_S
from broker_ext.attach.program_side import program as program_module
from broker_ext.attach.program_side.waits import CHANGES_MAX
from broker_ext.wire import Connect, encode
from tests.broker_ext.attach.network import started
from tests.broker_ext.attach.programs import Host
from tests.broker_ext.attach.relay import Relay, end
from tests.broker_ext.inline.programs import Readings, publish
from tests.support.executor import full_default_executor
from tests.support.ports import free_port
from tests.support.waiting import until, wait_until

pytestmark = [pytest.mark.unix_socket, pytest.mark.thorough]


@pytest.fixture
def relay(site, monkeypatch):
    monkeypatch.setattr(program_module, "AGAIN_S", 0.01)
    with site.serving(), Relay(site.url) as relay:
        yield relay


@pytest.fixture
def door(site, relay):  # noqa: ARG001 - the broker must run
    """The payloads that the broker has published to the door."""
    got = []

    async def subscribe():
        site.server.handler("door", "cmd/door")(lambda message: got.append(message.payload))
        await site.server.publish("other")  # waits for the handler's subscription

    site.server._in_broker_loop(subscribe())
    return got


@pytest.mark.main_path
@pytest.mark.parametrize("place", ["local", "remote"])
async def test_awaited_calls_need_no_default_executor(site, place):
    with site.serving(**site.certify("localhost")), full_default_executor():
        attach = place == "local" or site.url.replace("127.0.0.1", "localhost")
        program = DurableBroker(site.folder / "data", attach=attach)
        await program.publish("t", "")
        await program.send("door", "open", id="a", expiry="1h")
        assert await program.cancel(id="a")
        assert str(await program.status("a")) == "dropped (cancelled)"


async def test_a_busy_program_attaches_again_after_an_outage(relay, site):
    program, got = DurableBroker(attach=relay.url), []

    @program.handler("app", "s/#")
    async def record(message):
        got.append(message.payload)

    with full_default_executor():
        async with program:
            relay.partition()
            relay.cut()
            await until(lambda: len(relay.ends) > 1)
            threads = threading.active_count()
            calls = asyncio.gather(*(program.publish("other") for _ in range(500)))
            await until(lambda: len(relay.ends) > 2)
            assert threading.active_count() < threads + 10
            site.server.publish_blocking("s/1", "1")
            relay.heal()
            await calls
            assert await until(lambda: got) == [b"1"]


def test_calls_without_a_start_keep_their_connection_and_their_order(relay, door):
    async def main():
        await program.send("lamp", "on", id="a", expiry="1h")
        await program.status("a")
        await asyncio.gather(*(program.publish("cmd/door", number) for number in range(100)))

    program = DurableBroker(attach=relay.url)
    asyncio.run(main())
    for _ in range(3):
        program.status_blocking("a")
    wait_until(lambda: len(door) == 100)
    assert (list(map(int, door)), len(relay.ends)) == (list(range(100)), 2)


@pytest.mark.parametrize("place", ["local", "remote"])
def test_a_kept_connection_ends_with_its_event_loop_or_when_it_is_idle(site, monkeypatch, place):
    async def call(is_idle):
        await program.publish("t")
        await until(lambda: len(connections) == (0 if is_idle else 1))

    with site.serving():
        program = DurableBroker(site.folder / "data", attach=place == "local" or site.url)
        connections = site.server.plugin._service._programs._programs
        asyncio.run(call(is_idle=False))
        wait_until(lambda: not connections)
        monkeypatch.setattr("broker_ext.attach.program_side.waits.KEEP_S", 0.01)
        asyncio.run(call(is_idle=True))


@pytest.mark.parametrize("place", ["local", "remote"])
def test_a_loop_that_runs_only_during_calls_outlasts_a_restart(site, place):
    """As in the worker of a task queue. The ended connection must leave no call in doubt."""

    async def call():
        await program.publish("t")

    bind = f"127.0.0.1:{free_port()}"
    program = DurableBroker(site.folder / "data", attach=place == "local" or f"http://{bind}")
    with closing(asyncio.Runner()) as runner:
        for _ in range(2):
            with site.serving(bind=bind):
                runner.run(call())


async def test_a_cancelled_call_takes_no_other_call_with_it(relay, door):
    program = DurableBroker(attach=relay.url)
    relay.partition()
    first, second = (asyncio.create_task(program.publish("cmd/door", one)) for one in "ab")
    await until(lambda: relay.held)
    first.cancel()
    relay.heal()
    await second
    assert await until(lambda: door) == [b"b"]


@pytest.mark.main_path
@pytest.mark.promise("P26c")
async def test_a_cut_leaves_only_the_calls_that_were_sent_in_doubt(relay, door):
    program = DurableBroker(attach=relay.url)
    await program.publish("other")
    relay.down.clear()
    calls = [asyncio.create_task(program.publish("cmd/door")) for _ in range(CHANGES_MAX + 1)]
    await until(lambda: len(door) == CHANGES_MAX)
    relay.first_answers.append(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")
    relay.cut()
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(one, BrokerUnavailable) for one in errors)
    assert [isinstance(one, StoreUnavailable) for one in errors] == [False] * CHANGES_MAX + [True]


@pytest.mark.main_path
@pytest.mark.promise("P26a")
def test_a_message_whose_call_is_lost_on_the_link_is_not_lost(relay, site):
    program, got = DurableBroker(attach=relay.url), []
    program.handler("app", "s/#")(lambda message: got.append(message.payload))
    with started(program):
        relay.down.clear()
        site.server.publish_blocking("s/1", "first")
        site.server.publish_blocking("s/1", "second")
        wait_until(lambda: b"first" in relay.held)
        relay.cut()
        relay.heal()
        wait_until(lambda: b"second" in got)
    assert got == [b"first", b"second"]


@pytest.mark.main_path
@pytest.mark.promise("P26b")
def test_the_answers_of_a_repeated_call_are_published_once(relay, site, door):
    program, calls = DurableBroker(attach=relay.url), []

    @program.handler("app", "s/#")
    async def answer(message):
        calls.append(message.payload)
        message.publish("cmd/door", message.payload)
        if len(calls) == 1:
            await program.publish("cmd/door", "on its way")
            relay.cut()

    with started(program):
        site.server.publish_blocking("s/1", "open")
        site.server.publish_blocking("s/1", "end")
        wait_until(lambda: b"end" in door)
    assert (calls, door) == ([b"open", b"open", b"end"], [b"on its way", b"open", b"end"])


@pytest.mark.main_path
@pytest.mark.promise("P26d")
@pytest.mark.parametrize("ahead_s", [-86_400, 86_400])
async def test_an_expiry_holds_on_a_stalled_link_whatever_the_clocks_say(
    relay, door, monkeypatch, ahead_s
):
    program, monotonic, machine_s = (
        DurableBroker(attach=relay.url),
        tunnel._monotonic,
        tunnel.machine_s,
    )

    def own_clock():
        return monotonic() + ahead_s

    monkeypatch.setattr(program._remote, "_clock", type("", (), {"monotonic": own_clock}))
    monkeypatch.setattr("broker_ext.hosting.broker._monotonic", own_clock)
    monkeypatch.setattr(tunnel, "_monotonic", own_clock)
    monkeypatch.setattr(tunnel, "machine_s", lambda own_s: machine_s(own_s - ahead_s))
    await program.publish("other")
    relay.up.clear()
    calls = asyncio.gather(
        program.publish("cmd/door", "late", expiry=0.1),
        program.publish("cmd/door", "in time", expiry="1h"),
    )
    await asyncio.sleep(0.15)
    relay.heal()
    await calls
    assert await until(lambda: door) == [b"in time"]


@pytest.mark.main_path
@pytest.mark.promise("P26e")
@pytest.mark.parametrize("obstacle", ["link", "store"])
def test_the_times_of_an_answer_count_from_the_return_of_the_call(
    relay, site, door, monkeypatch, obstacle
):
    program, has_returned = DurableBroker(attach=relay.url), threading.Event()
    publisher = site.server.plugin.broker.publisher

    @program.handler("app", "s/#")
    async def answer(message):
        if obstacle == "link":
            relay.up.clear()
        else:
            monkeypatch.setattr(publisher, "wait_for_space", lambda *_: asyncio.sleep(0.3))
        message.send("lamp", "on", id="a", expiry=0.1)
        message.publish("cmd/door", "late", expiry=0.1)
        message.publish("cmd/door", "in time", expiry="1h")
        message.publish("cmd/door", "timer", delay="1h")
        has_returned.set()

    with started(program):
        site.server.publish_blocking("s/1")
        assert has_returned.wait(20)
        time.sleep(0.3)
        healed_ms = site.server.plugin.broker.clock.now_ms()
        relay.heal()
        wait_until(lambda: door)
        assert door == [b"in time"]
        assert str(program.status_blocking("a")) == "dropped (expired)"
        assert site.server.plugin.broker.release.next_due_ms <= healed_ms + 3_600_000 - 100


def test_the_answer_of_a_slow_call_gets_its_whole_delay(relay, site):
    program, broker, returned_ms = DurableBroker(attach=relay.url), site.server.plugin.broker, []

    @program.handler("app", "s/#")
    async def answer(message):
        message.publish("cmd/door", "timer", delay="1h")
        await asyncio.sleep(1)
        returned_ms.append(broker.clock.now_ms())

    with started(program):
        site.server.publish_blocking("s/1")
        wait_until(lambda: broker.release.next_due_ms)
    assert broker.release.next_due_ms > returned_ms[0] + 3_600_000 - 900


@pytest.mark.main_path
@pytest.mark.promise("P26i")
def test_a_call_that_a_silent_link_has_held_up_is_not_begun(relay, site, monkeypatch, caplog):
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.GRACE_S", 0)
    states, monotonic = [], tunnel._monotonic

    async def store(message):
        states.append(message.payload)

    first, standby = (
        DurableBroker(attach=relay.url),
        DurableBroker(site.folder / "data", attach=True),
    )
    for program in first, standby:
        program.handler("app", "s/#")(store)
    with started(first), started(standby):
        relay.down.clear()
        site.server.publish_blocking("s/1", "opened")
        site.server.publish_blocking("s/1", "closed")
        wait_until(lambda: b"opened" in relay.held)
        end(relay.ends[0][1])  # the broker has given up
        wait_until(lambda: b"closed" in states)
        monkeypatch.setattr(tunnel, "_monotonic", lambda: monotonic() + SILENCE_S)
        relay.heal()
        wait_until(lambda: "attaches again" in caplog.text)
    assert states == [b"opened", b"closed"]


@pytest.mark.main_path
@pytest.mark.promise("P26i")
@pytest.mark.parametrize("was_replaced", [True, False])
async def test_after_a_pause_a_local_call_begins_only_if_the_connection_has_lasted(
    broker, monkeypatch, was_replaced
):
    monkeypatch.setattr(program_module, "SILENCE_S", 0)  # so the program has always been paused
    host, paused, standby = Host.of(broker), Readings(), Readings()
    link = (await host.start(paused.store)).link
    await host.start(standby.store)
    link._transport.pause_reading()
    await publish(broker, 1, 2)
    of_broker = host.attachments._programs[0].link
    await until(lambda: of_broker._asked)
    if was_replaced:
        of_broker.close()
        await until(lambda: standby.stored == [1, 2])
    link._transport.resume_reading()
    await until(lambda: paused.stored == [1, 2] or not (link.is_open or link.answering))
    assert paused.stored == ([] if was_replaced else [1, 2])


@pytest.mark.main_path
@pytest.mark.promise("P26f")
async def test_nobody_logs_in_while_the_link_is_cut(site, monkeypatch):
    async def is_admitted():
        reader, writer = await asyncio.open_connection("127.0.0.1", site.server.port)
        with closing(writer):
            writer.write(encode(Connect(5, b"lamp", True, 0, b"alice", b"right"), 5))
            return (await reader.read(4))[3:] == b"\0"

    with site.serving({"plugins": {"broker_ext.AttachedLogin": {}}}), Relay(site.url) as relay:
        async with DurableBroker(attach=relay.url, login=lambda _user, _word, _id: True):
            assert await is_admitted()
            monkeypatch.setattr("broker_ext.attach.broker_side.logins.WAIT_S", 0.01)
            relay.partition()
            logging_in = asyncio.create_task(is_admitted())
            await until(lambda: b"alice" in relay.held)
            relay.cut()
            assert (await logging_in, await is_admitted()) == (False, False)
            relay.heal()


async def test_a_stop_in_a_partition_gives_a_call_its_time_only_once(relay, site, monkeypatch):
    """Docker kills a process after 10 s, which skips the program's own clean-up."""
    assert program_module.LEAVE_S + 2 * program_module.CANCEL_S < 10
    monkeypatch.setattr(program_module, "STOP_S", 0.2)
    monkeypatch.setattr(program_module, "LEAVE_S", 0.3)
    program, has_begun, waits = DurableBroker(attach=relay.url), asyncio.Event(), []

    @program.handler("app", "s/#")
    async def hang(_message):
        has_begun.set()
        await asyncio.Event().wait()

    async with program:
        site.server.publish_blocking("s/1")
        await has_begun.wait()
        relay.partition()
        link = program._remote._program.link
        finish = link.finish_answers
        link.finish_answers = lambda timeout_s: waits.append(timeout_s) or finish(timeout_s)
    assert not link.answering
    assert sum(max(one, 0) for one in waits) == program_module.CANCEL_S
