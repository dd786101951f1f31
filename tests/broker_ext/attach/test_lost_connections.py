"""A program on another host loses connections, crashes, or is not the program that was meant."""

import asyncio
from types import SimpleNamespace

import pytest

from broker_ext.admin.errors import CannotOperate, NoAnswer
from broker_ext.admin.event_text import sentence
from broker_ext.admin.handlers import running_handlers
from broker_ext.attach.broker_side.cuts import CUTS_MAX
from broker_ext.attach.program_side import program as program_module
from tests.broker_ext.attach.programs import Host, kill
from tests.broker_ext.inline.programs import (
    HOUR_MS,
    Readings,
    dead_letters,
    idle,
    look,
    problems,
    publish,
)
from tests.support.waiting import until

pytestmark = pytest.mark.promise("P26")

WEB, LAPTOP = ("web", "192.0.2.1"), ("laptop", "192.0.2.9")


@pytest.fixture
async def host(broker, monkeypatch):
    monkeypatch.setattr("broker_ext.attach.program_side.program.AGAIN_S", 0.001)
    monkeypatch.setattr("broker_ext.attach.program_side.program.STOP_S", 0)
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.GRACE_S", 60)
    return Host.of(broker)


class Cutting(Readings):
    """The connection ends during the first calls of the message 1, which take ``call_ms``."""

    def __init__(self, clock, cuts, call_ms):
        super().__init__()
        self.clock, self.left, self.call_ms, self.cuts = clock, cuts, call_ms, 0

    async def store(self, message):
        if message.payload == b"1" and self.cuts < self.left:
            self.cuts += 1
            self.clock.advance(ms=self.call_ms)
            self.program.link.close()
            await asyncio.Event().wait()
        await super().store(message)


@pytest.mark.promise("P26g")
@pytest.mark.parametrize(("cuts", "call_ms"), [(8, 0), (CUTS_MAX - 1, 60_000)])
async def test_a_lost_connection_is_no_crash_and_no_failure(broker, host, caplog, cuts, call_ms):
    readings, standby = Cutting(broker.clock, cuts, call_ms), Readings()
    readings.program = await host.start(readings.store, on=WEB, retry=[])
    await host.start(standby.store, on=LAPTOP, retry=[])
    await publish(broker, 1, 2)
    await until(lambda: readings.stored == [1, 2])
    await look(broker)
    assert (readings.cuts, standby.calls, await dead_letters(broker)) == (cuts, [], [])
    assert problems(broker) == {}
    assert "gone without a stop" not in caplog.text


@pytest.mark.promise("P26h")
@pytest.mark.parametrize("batch", [None, 10])
async def test_a_call_that_outlasts_each_connection_fails_and_blocks_nothing(broker, host, batch):
    readings = Cutting(broker.clock, 1000, 60_000)
    await (await host.start(print, on=WEB)).stop()
    await publish(broker, 1, 2, 3)
    function = readings.store_all if batch else readings.store
    starting = asyncio.create_task(host.start(function, on=WEB, retry=["1h"], batch=batch))
    await asyncio.sleep(0)
    readings.program = host.programs[-1]
    await starting
    await until(lambda: readings.stored == [2, 3])
    assert readings.cuts == CUTS_MAX * (2 if batch else 1)
    await look(broker)
    assert "last after 60 s. A proxy" in problems(broker)["handler_hangs"]
    readings.cuts = 0
    await idle(broker, after_ms=2 * HOUR_MS)
    assert len(await until(lambda: dead_letters(broker))) == 1
    assert readings.cuts == 1
    await look(broker, after_ms=HOUR_MS)
    assert "handler_hangs" not in problems(broker)


async def test_a_message_that_kills_its_process_becomes_a_dead_letter(broker, host, monkeypatch):
    monkeypatch.setattr("broker_ext.attach.broker_side.attachments.GRACE_S", 0)
    calls = []

    async def fatal(message):
        calls.append(message)
        await asyncio.Event().wait()

    await (await host.start(print, on=WEB)).stop()
    await publish(broker, 1)
    for crashes, uptime_ms in enumerate((0, 0, 0, 61_000, HOUR_MS + 1000), 1):
        program = await host.start(fatal, on=WEB)
        if uptime_ms:
            await idle(broker)
            assert len(calls) < crashes
            broker.clock.advance(ms=uptime_ms)
            await look(broker)
        await until(lambda crashes=crashes: len(calls) == crashes)
        await kill(program)
        await until(lambda: host.attachments.handlers["app"].election.running is None)
    await host.start(fatal, on=WEB)
    await idle(broker, after_ms=2 * HOUR_MS)
    assert len(await until(lambda: dead_letters(broker))) == 1
    assert len(calls) == 5


async def test_each_host_that_had_the_handler_is_shown_with_its_oldest_message(
    broker, host, caplog
):
    caplog.set_level("INFO")
    web, laptop = Readings(), Readings()
    await (await host.start(web.store, on=WEB)).stop()
    await publish(broker, 1)
    arrived_ms = broker.clock.now_ms()
    broker.clock.advance(ms=60_000)
    program = await host.start(laptop.store, on=LAPTOP)
    await idle(broker)
    await idle(broker, after_ms=5000)
    await program.stop()
    for _ in range(3):  # a server replaces its workers
        await (await host.start(web.store, on=WEB)).stop()
    await host.start(web.store, on=WEB)
    await host.start(laptop.store, on=LAPTOP)
    (row,) = running_handlers(broker.core).values()
    assert list(zip(row["hosts"], row["addresses"], strict=True)) == [WEB, LAPTOP]
    assert [tuple(one.values()) for one in row["turns"]] == [
        (*WEB, arrived_ms + 65_000, 0, 0),
        (*LAPTOP, arrived_ms + 60_000, arrived_ms + 65_000, arrived_ms),
        (*WEB, arrived_ms, arrived_ms, 0),
    ]
    _, left, *_ = broker.core.events.after(kind="handler_left")
    assert "on laptop has left the handler app from 192.0.2.9: the program has" in sentence(left)
    assert left.about["oldest_ms"] == arrived_ms
    assert "on laptop runs the handler 'app' from 192.0.2.9" in caplog.text
    assert caplog.text.count("and its oldest message arrived at") == 1


@pytest.mark.parametrize(
    ("error", "expected"),
    [(CannotOperate, [0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]), (NoAnswer, [0.2] * 7)],
)
async def test_a_refused_program_backs_off_but_a_restart_is_followed_closely(
    broker, monkeypatch, error, expected
):
    program, pauses = await Host.of(broker).start(print, on=WEB), []

    async def refuse(_link):
        raise error("no")

    async def sleep(pause_s):
        pauses.append(pause_s)
        await (asyncio.sleep(0) if len(pauses) < len(expected) else asyncio.Event().wait())

    await asyncio.sleep(0)  # the signs of life have begun their first pause
    monkeypatch.setattr(
        program_module, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep})
    )
    program._connect = refuse
    program.link.close()
    await until(lambda: len(pauses) >= len(expected))
    assert pauses[: len(expected)] == expected
