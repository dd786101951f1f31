"""Each duration of the Python API takes seconds, a text or a timedelta."""

import socket
from datetime import timedelta
from decimal import Decimal

import pytest
import typer
from paho.mqtt.client import CallbackAPIVersion, Client, MQTTv5

from broker_ext import DurableBroker
from broker_ext.cli.options import duration
from broker_ext.client import AsyncCommander, Commander, Follower
from broker_ext.client.clock import wall_s
from broker_ext.config.settings import read_settings
from broker_ext.handlers.declaration import Handler
from broker_ext.inline.publish_checks import encode_output
from broker_ext.testing import BackgroundBroker, isolated
from broker_ext.values.amounts import seconds_of

each_form = pytest.mark.parametrize("time", [90, "1.5m", "90", timedelta(seconds=90)])


@pytest.fixture
def port():
    """A port that refuses connections."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.mark.parametrize("time", [0.25, Decimal("0.25"), "250ms", timedelta(milliseconds=250)])
def test_a_fraction_of_a_second(time):
    assert seconds_of("expiry", time) == 0.25


@pytest.mark.parametrize("time", ["", "soon", "1M", "1 hour", "-1s", True, None, [1]])
def test_the_error_names_the_argument_and_the_forms(time):
    with pytest.raises((TypeError, ValueError), match=r"expiry must be seconds, .* a timedelta"):
        seconds_of("expiry", time)


@pytest.mark.parametrize(
    ("time", "cause"),
    [("1h30m", "single unit, as in 90m"), ("1d 12h", "as in 36h"), ("2M", "months as days")],
)
def test_a_familiar_mistake_is_named_in_each_place(time, cause):
    webhook = {"type": "webhook", "url": "http://127.0.0.1:1", "filters": ["a"], "retry": [time]}
    for options in (
        {"retain_for": time},
        {"silence": {"a": time}},
        {"filters": {"a": {"expire_after": time}}},
        {"sinks": {"a": webhook}},
    ):
        with pytest.raises(ValueError, match=cause):
            read_settings({"data": "unused", **options})
    with pytest.raises(ValueError, match=cause):
        seconds_of("delay", time)
    with pytest.raises(typer.BadParameter, match=cause):
        duration(time)


def test_a_command_asks_for_the_unit():
    with pytest.raises(typer.BadParameter, match="add a unit, as in 90s"):
        duration("90")


@each_form
def test_publishing_and_handlers(time):
    assert encode_output("a", "", expiry=time).expiry_s == 90
    handler = Handler("app", ["a"], print, retry=[time], timeout=time)
    assert (handler.retry_delays_ms, handler.timeout_s) == ((90_000,), 90)


@pytest.mark.parametrize("time", ["0s", timedelta(), timedelta(seconds=-1), "50000d"])
def test_the_range_of_an_expiry_applies_to_each_form(time):
    with pytest.raises(ValueError, match="expiry must be above 0"):
        encode_output("a", "", expiry=time)


def test_options_take_a_timedelta_only_for_a_time():
    day = timedelta(days=1)
    filters = {"a": {"expire_after": day}}
    with BackgroundBroker(retain_for=day, session_expiry_interval=day, filters=filters) as running:
        assert running.plugin.config.retain_for_s == 86_400
    with pytest.raises(ValueError, match=r"max_bytes is .*; it must be bytes"):
        DurableBroker(max_bytes=day)


@pytest.mark.parametrize("time", ["1ms", timedelta(milliseconds=1)])
async def test_collecting_a_batch(time):
    with isolated(DurableBroker()) as broker:
        async with broker, broker.subscribe("app", "a") as subscription:
            await broker.publish("a")
            assert len(await subscription.batch(10, time)) == 1


@each_form
def test_the_client_library(tmp_path, port, time):
    one, two = (Client(CallbackAPIVersion.VERSION2, name, protocol=MQTTv5) for name in "ab")
    Follower("a", client=one, keepalive=time)
    commander = Commander(tmp_path / "j.db", port=port, client=two, keepalive=time)
    assert (one.keepalive, two.keepalive) == (90, 90)
    before_s = wall_s()
    sent = commander.send("lamp", "on", expiry=time)
    with commander._journal.reading(commander._journal.first_queued) as queued:
        assert before_s <= queued.expires_at - 90 <= wall_s()
    with pytest.raises(TimeoutError):
        commander.outcome(sent, "1ms")
    commander.close(timedelta())


async def test_the_waits_of_an_async_commander(tmp_path, port):
    commander = AsyncCommander(tmp_path / "j.db", port=port, replies="r")
    sent = await commander.send("lamp", {"on": True}, response_topic="r")
    with pytest.raises(TimeoutError):
        await commander.reply(sent, timedelta(milliseconds=1))
    await commander.aclose("0s")
