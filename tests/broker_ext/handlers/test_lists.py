"""Handlers with ``batch``. ``inline/test_batches.py`` has the batches of ``subscribe``."""

import asyncio

import pytest

from broker_ext.admin.outbox import outbox_reissue
from broker_ext.handlers import policy
from broker_ext.handlers.declaration import Handler
from storage.api.errors import ResumeHistoryUnavailable
from tests.broker_ext.inline.programs import (
    CLIENT_ID,
    add,
    create,
    dead_letters,
    idle,
    look,
    publish,
    queue,
)
from tests.support.waiting import until


class Table:
    """Stores all numbers of a list, or none."""

    def __init__(self):
        self.sizes, self.rows = [], []
        self.size_max = 1000

    async def store(self, messages):
        self.sizes.append(len(messages))
        if len(messages) > self.size_max:
            raise ConnectionError
        self.rows += [int(one.payload) for one in messages]
        messages.clear()  # the list belongs to the function


@pytest.fixture
async def table(broker, monkeypatch):
    monkeypatch.setattr(policy, "WAIT_S_MIN", 0.001)
    monkeypatch.setattr(policy, "WAIT_S_MAX", 0.004)
    await create(broker)
    return Table()


async def test_a_backlog_comes_in_order_in_lists_beyond_max_inflight(broker, table):
    await publish(broker, *range(400))
    await add(broker, table.store, batch=150)
    await idle(broker)
    assert (table.rows, max(table.sizes)) == (list(range(400)), 150)
    await publish(broker, 400)
    await idle(broker)
    assert (table.sizes[-1], (await look(broker)).handled) == (1, 401)


async def test_a_list_ends_at_a_gap_so_that_on_loss_comes_before_later_messages(broker):
    seen, may_return = [], asyncio.Event()

    async def store(messages):
        seen.extend(int(one.payload) for one in messages)
        await may_return.wait()

    await add(broker, store, batch=10, on_loss=lambda lost: seen.append(lost.code))
    await publish(broker, 1)
    await until(lambda: seen)
    await publish(broker, 2, 3, 4, 5)
    broker.session(CLIENT_ID).record.notify_gap(ResumeHistoryUnavailable(3, 3))
    may_return.set()
    await until(lambda: 410 in seen and 5 in seen)
    assert seen == [1, 2, 3, 410, 4, 5]


async def test_large_payloads_make_short_lists(broker, table):
    await publish(broker, *[" " * 400_000 + "1"] * 12)
    await add(broker, table.store, batch=500)
    await idle(broker)
    assert (len(table.rows), max(table.sizes)) == (12, 3)


@pytest.mark.promise("P17")
@pytest.mark.parametrize(
    ("options", "state"), [({"reject_on": ValueError}, "dead"), ({}, "waiting")]
)
async def test_a_list_is_halved_until_the_bad_message_is_alone(
    broker, table, options, state, caplog
):
    await publish(broker, *range(21), "bad", *range(21, 63))
    await add(broker, table.store, batch=64, **options)
    await idle(broker)
    assert (table.rows, getattr(await queue(broker), state)) == (list(range(63)), 1)
    assert len(table.sizes) == 13
    assert "ValueError for a list of 64 messages" in caplog.text


async def test_rejected_and_expired_messages_leave_a_list_that_waits(broker, table):
    async def store(messages):
        if not table.sizes:
            messages[0].reject()
            broker.clock.advance(ms=2000)
        table.size_max = 10 if table.sizes else 0
        await table.store(messages)

    for number, expires_ms in enumerate([0, 0, broker.clock.now_ms() + 1000, 0]):
        broker.core.router.publish(b"s/1", b"%d" % number, 1, expires_ms=expires_ms)
    await broker.settled()
    await add(broker, store, batch=10, wait_on=ConnectionError)
    await idle(broker)
    assert (table.sizes, table.rows, len(await dead_letters(broker))) == ([4, 2], [1, 3], 1)


async def test_a_list_that_is_too_long_for_the_database_is_halved_in_the_end(broker, table):
    table.size_max = 10
    await publish(broker, *range(20))
    await add(broker, table.store, batch=20, wait_on=ConnectionError)
    await idle(broker)
    assert (table.sizes, table.rows) == ([20, 20, 20, 1, 9, 10], list(range(20)))


async def test_lists_stay_long_beside_a_rate_limit_and_after_an_outage(broker, table):
    async def store(messages):
        calls = len(table.sizes)
        table.size_max = 100 if calls >= 20 and calls % 3 == 2 else 0
        await table.store(messages)

    await publish(broker, *range(400))
    await add(broker, store, batch=100, wait_on=ConnectionError)
    await idle(broker)
    assert (table.rows, set(table.sizes[20:])) == (list(range(400)), {100})


async def test_a_long_list_that_also_spoils_its_probe_is_halved_in_the_end(
    broker, table, monkeypatch
):
    """The connection works again only after one of the runner's delays."""
    sleep = asyncio.sleep

    async def reconnect(delay_s):
        if delay_s == policy.WAIT_S_MAX:
            table.size_max = 10
        await sleep(delay_s)

    async def store(messages):
        if len(messages) > 10:
            table.size_max = 0
        await table.store(messages)

    await publish(broker, *range(20))
    monkeypatch.setattr(asyncio, "sleep", reconnect)
    await add(broker, store, batch=20, wait_on=ConnectionError)
    await idle(broker)
    assert (table.sizes.count(1), table.rows) == (66, list(range(20)))


async def test_the_broker_gets_turns_while_a_list_is_halved(broker, table):
    calls_at_turn = []

    async def store(messages):
        if not table.sizes:
            asyncio.get_running_loop().call_soon(lambda: calls_at_turn.append(len(table.sizes)))
        await table.store(messages)

    await publish(broker, *["bad"] * 16)
    await add(broker, store, batch=16, reject_on=ValueError)
    await idle(broker)
    assert (len(table.sizes), calls_at_turn) == (31, [1])


async def test_the_next_lists_stay_short_enough_for_the_database_and_grow_again(broker, table):
    table.size_max = 20
    await publish(broker, *range(600))
    await add(broker, table.store, batch=100, wait_on=ConnectionError)
    await idle(broker)
    failed = [size for size in table.sizes if size > 20]
    assert (table.rows, failed.count(100)) == (list(range(600)), 3)
    assert len(failed) < len(table.sizes) / 4
    table.size_max = 100
    for _ in range(8):
        for number in range(100):
            broker.core.router.publish(b"s/1", b"%d" % number, 1)
        await idle(broker)
    assert table.sizes[-1] == 100


@pytest.mark.parametrize("qos", [0, 1])
async def test_a_stop_keeps_both_halves_in_order(broker, table, qos):
    table.size_max = 0
    await publish(broker, *range(20), qos=qos)
    await add(broker, table.store, batch=20, wait_on=ConnectionError)
    await until(lambda: 1 in table.sizes)
    await broker.restart()
    table.size_max = 20
    await add(broker, table.store, batch=20)
    await idle(broker)
    assert (table.sizes[-1], table.rows) == (20, list(range(20)))


async def test_failed_retries_come_alone_and_reissued_messages_in_lists(broker, table):
    table.size_max = 0
    await publish(broker, *range(4))
    await add(broker, table.store, batch=20, retry=[1])
    await idle(broker)
    table.sizes.clear()
    await idle(broker, after_ms=2000)
    table.size_max = 20
    letters = await dead_letters(broker)
    await asyncio.gather(
        *(outbox_reissue(broker.core, message_id=m.id, actor="a") for m in letters)
    )
    await idle(broker)
    assert (table.sizes, sorted(table.rows)) == ([1, 1, 1, 1, 4], [0, 1, 2, 3])


@pytest.mark.parametrize(
    "options",
    [
        {"batch": 0},
        {"batch": 1001},
        {"batch": True},
        {"batch": 5, "concurrency": 2},
        {"batch": 5, "by_topic": True},
    ],
)
def test_senseless_arguments_are_refused(options):
    with pytest.raises((TypeError, ValueError), match=r"handler 'app': .*batch"):
        Handler("app", ["s/#"], print, **options)
