"""Fixtures of the broker's tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest

from tests.broker_ext.mqtt import Broker, Variant, running
from tests.storage.harness import Backend, OnDisk, scratch

WIRE_SUITES = {
    "sessions/test_acknowledgements",
    "connections/test_conversations5",
    "sessions/test_exactly_once",
    "connections/test_mqtt5",
    "routing/test_options",
    "routing/test_properties",
    "connections/test_publish_reasons",
    "connections/test_reasons",
    "history/test_resume",
    "history/test_retained",
    "sessions/test_subscriptions",
    "sessions/test_takeover",
    "sessions/test_wills",
}
"""Campaigns run these again with abrupt clients, without and with a topic plugin."""
IN_ONE_TURN = {
    "test_messages_of_one_chunk_share_one_commit",
    "test_a_message_published_while_a_subscribe_is_saved_comes_once",
    "test_retained_messages_come_after_what_was_published_before_the_subscribe",
}
"""These rely on what happens within one turn of the loop, which a plugin that waits spreads out."""


def pytest_generate_tests(metafunc):
    path = metafunc.definition.path
    if f"{path.parent.name}/{path.stem}" in WIRE_SUITES:
        names = ["abrupt"] if metafunc.function.__name__ in IN_ONE_TURN else ["abrupt", "plugin"]
        again = [pytest.param(name, marks=pytest.mark.campaign) for name in names]
        plain = pytest.param("plain", id=pytest.HIDDEN_PARAM)
        metafunc.parametrize("variant", [plain, *again], indirect=True)


@pytest.fixture(autouse=True)
def variant(request, monkeypatch):
    name = getattr(request, "param", "plain")
    monkeypatch.setattr(Variant, "is_abrupt", name != "plain")
    monkeypatch.setattr(Variant, "has_plugin", name == "plugin")


@pytest.fixture
async def broker() -> AsyncIterator[Broker]:
    """A broker over the store in memory."""
    async with running() as broker:
        yield broker


@pytest.fixture(params=["lmdb", "sqlite"])
def disk(request: pytest.FixtureRequest) -> Iterator[Backend]:
    """A database on disk."""
    with scratch() as path:
        yield OnDisk(request.param, path)


@pytest.fixture
async def durable_broker(disk: Backend) -> AsyncIterator[Broker]:
    """A broker over a database on disk."""
    async with running(disk) as broker:
        yield broker
