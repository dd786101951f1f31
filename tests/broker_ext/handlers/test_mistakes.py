"""Handlers that feed themselves, or that nothing can call, get a warning."""

import pytest

from broker_ext import DurableBroker
from broker_ext.config.settings import Settings
from broker_ext.handlers.declaration import Handler
from broker_ext.handlers.mistakes import warn_of_idle_filters
from broker_ext.testing import isolated
from tests.support.waiting import until


@pytest.fixture
async def app():
    with isolated(DurableBroker("unused")) as broker:
        async with broker:
            yield broker


@pytest.mark.parametrize(
    ("topic_filter", "options", "warns"),
    [
        ("sensors/{device}", {}, False),
        ("sensors/<int:device>/x", {}, True),
        ("sensors/*", {}, True),
        ("sensors/+/aa:bb/#", {}, False),
        ("$events/#", {}, True),
        ("$events/#", {"receipts": ("cmd/#",)}, False),
        ("$events/connected/+", {"receipts": ("cmd/#",)}, True),
        ("$events/connected/+", {"events": True}, False),
        ("$events/delivered/+", {"events": True}, True),
        ("$events/delivered/+", {"receipts": ("cmd/#",)}, False),
    ],
)
def test_a_filter_that_matches_nothing(caplog, topic_filter, options, warns):
    warn_of_idle_filters(Handler("app", [topic_filter], print), Settings(**options))
    assert (topic_filter in caplog.text) == warns


@pytest.mark.parametrize("is_async", [True, False])
async def test_a_handler_that_feeds_itself(app, caplog, is_async):
    async def echo(message):
        await app.publish("s/average", message.payload)

    def blocking(message):
        app.publish_blocking("s/average", message.payload + b"1")

    app.handler("app", "s/#")(echo if is_async else blocking)
    await app.publish("s/1", "1")
    await until(lambda: "seems to feed itself" in caplog.text)


async def test_a_handler_may_receive_what_it_derives(app, caplog):
    derived = []

    @app.handler("app", "s/#")
    async def derive(message):
        if message.payload == b"raw":
            await app.publish(message.topic, "derived")
        else:
            derived.append(message)

    for _ in range(60):
        await app.publish("s/1", "raw")
    await app.handlers_idle()
    assert (len(derived), "feed" in caplog.text) == (60, False)


async def test_wait_on_must_not_hide_reject_on(app, caplog):
    app.handler("narrow", "s/#", reject_on=Exception, wait_on=OSError)(print)
    app.handler("wide", "s/#", reject_on=ValueError, wait_on=Exception)(print)
    app.handler("same", "s/#", reject_on=(KeyError, OSError), wait_on=OSError)(print)
    assert "'same' never rejects on OSError" in caplog.text
    assert caplog.text.count("never rejects") == 1


async def test_a_test_logs_the_text_of_an_exception(app, caplog):
    app.handler("app", "s/#")(lambda message: float(message.payload))
    await app.publish("s/1", "2,5")
    await app.handlers_idle(raise_errors=False)
    assert "could not convert string to float" in caplog.text
