"""Each way to start refuses each hole in one sentence, and starts with each cure."""

import asyncio
import re
from contextlib import asynccontextmanager
from functools import partial

import pytest
import yaml
from amqtt.broker import Broker
from amqtt.errors import BrokerError

from broker_ext import DurableBroker
from tests.broker_ext.access.deployment import TCP, deployed, may_publish, read, users, write
from tests.broker_ext.access.refused import (
    AMQTT,
    CASES,
    CHECK,
    FROM_A_FILE,
    PROGRAM,
    PROTECTED,
    SCRIPT,
    SERVE,
    SHARDS,
)
from tests.support import processes
from tests.support.amqtt_broker import DURABLE
from tests.support.waiting import until

pytestmark = [
    pytest.mark.usefixtures("ca"),
]

SOUND_ACL = "pattern readwrite news"
SERVING = ("serve", "--config", "broker.yaml", "--admin", "off")
COMMANDS = {
    SERVE: (processes.OURS, *SERVING),
    CHECK: (processes.OURS, *SERVING, "--check-config"),
    SHARDS: (processes.OURS, *SERVING, "--shards", "2"),
    SCRIPT: (processes.AMQTT, "-c", "broker.yaml"),
}
MARKS = {
    AMQTT: (),
    PROGRAM: pytest.mark.thorough,
    SERVE: pytest.mark.campaign,
    CHECK: pytest.mark.nightly,
    SCRIPT: pytest.mark.nightly,
    SHARDS: (pytest.mark.campaign, pytest.mark.nightly, pytest.mark.linux("shards")),
}


def each(names, ways):
    return pytest.mark.parametrize(
        ("case", "way"),
        [
            pytest.param(CASES[name], way, id=f"{name}-{way}", marks=MARKS[way])
            for name in names
            for way in CASES[name].ways
            if way in ways
        ],
    )


def configuration(listeners=None, plugins=None, acl=SOUND_ACL, options=None, **access):
    write("passwd", users("alice"))
    write("acl", acl)
    plugins = {**(plugins or {}), DURABLE: {"data": "data", **access, **(options or {})}}
    return {"listeners": listeners or {"default": TCP}, "plugins": plugins}


@asynccontextmanager
async def process(way):
    """Run a command during a block. Raises BrokerError with its output if the start fails."""
    with write("log", "").open("a") as log:
        program = processes.Program(*COMMANDS[way], out=log.fileno(), err=log.fileno())
    ready = "' admits " if way == SCRIPT else "listening on"
    try:
        await until(lambda: program.poll() is not None or ready in read("log"), timeout_s=60)
        if ready not in read("log"):
            assert program.poll() == 1
            raise BrokerError(read("log"))
        yield
    finally:
        program.terminate()
        program.wait(60)


@asynccontextmanager
async def started(way, parts):
    config = configuration(**parts)
    if way in FROM_A_FILE:
        write("broker.yaml", yaml.safe_dump(config))
        async with process(way):
            yield
    elif way == PROGRAM:
        async with DurableBroker(config=config):
            yield
    else:
        broker = Broker(config)
        try:
            await broker.start()
            yield
            await broker.shutdown()
        finally:
            await broker.plugins_manager.close()


@each(CASES, MARKS)
async def test_a_hole_is_refused_and_each_cure_starts(case, way):
    with pytest.raises(BrokerError, match=case.refusal) as refused:
        async with started(way, case.hole):
            pass
    assert "Traceback" not in str(refused.value)
    assert not re.search(rf"{case.refusal}.*\. [A-Z]", str(refused.value)), "one sentence"
    for cure in case.cures:
        async with started(way, case.hole | cure):
            pass


@pytest.mark.thorough
@each([name for name, case in CASES.items() if "acl" in case.hole], (SERVE, SCRIPT, AMQTT, PROGRAM))
async def test_a_reload_and_its_dry_run_refuse_a_hole(case, way):
    reload = partial(asyncio.to_thread, processes.run, "reload", "--data", "data")
    async with started(way, case.hole | {"acl": SOUND_ACL}):
        write("acl", case.hole["acl"])
        for ended in (await reload("--dry-run"), await reload()):
            assert ended.code == 1
            assert re.search(case.refusal, ended.out + ended.err)


async def test_a_refused_reload_keeps_the_old_rules():
    configuration()
    async with deployed(**PROTECTED) as broker:
        write("acl", CASES["%c"].hole["acl"])
        await broker.reload("reload_failed")
        client = await broker.login(b"alice", client_id=b"vault", version=5)
        assert await may_publish(client, b"news")
        assert not await may_publish(client, b"doors/vault")
