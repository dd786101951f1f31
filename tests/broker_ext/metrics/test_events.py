"""The event log for operators: which client and store events are recorded, and its limits."""

import asyncio
import logging
from itertools import pairwise
from typing import Any

import pytest

from broker_ext.metrics.events import EVENTS_MAX, LEVELS, LINES_MAX, OF_ONE_MAX, Events
from broker_ext.wire import Connack
from storage.api.errors import StoreFull
from tests.support.clock import ManualClock
from tests.support.mqtt import Broker, running
from tests.support.retention import run_retention


def recorded(broker: Broker, client_id: str = "") -> list[tuple[str, dict[str, Any]]]:
    return [(event.kind, event.about) for event in broker.core.events.after(0, client_id)]


async def test_connects_disconnects_and_deletion_are_recorded(broker: Broker) -> None:
    client = await broker.subscriber(b"dev", b"a", user=b"ann")
    broker.clock.advance(ms=90_000)
    client.publish(b"b", qos=0)
    client.publish(b"a", b"1")
    await client.any()
    await client.any()
    await client.disconnect()
    await broker.connect(b"dev", user=b"ann")
    newer = await broker.connect(b"dev", user=b"ann")
    assert await broker.core.forget(b"dev")
    await newer.closed()
    assert recorded(broker, "dev") == [
        ("connected", {"session": "new"}),
        (
            "disconnected",
            {"reason": "disconnect", "seconds": 90, "published": 2, "delivered": 1},
        ),
        ("connected", {"session": "resumed"}),
        ("disconnected", {"reason": "taken over", "seconds": 0, "published": 0, "delivered": 1}),
        ("connected", {"session": "resumed"}),
        (
            "disconnected",
            {
                "reason": "forgotten",
                "seconds": 0,
                "published": 0,
                "delivered": 1,
                "why": "an operator has deleted the session",
            },
        ),
        ("forgotten", {}),
    ]
    first = broker.core.events.after()[0]
    assert (first.user, first.version) == ("ann", 4)
    assert first.address.startswith("127.0.0.1:")


async def test_a_refusal_records_client_user_and_reason(broker: Broker) -> None:
    for user, version in ((b"nobody", 4), (b"nobody", 5)):
        client = await broker.dial()
        assert (await client.connect(b"dev", user=user, version=version)).reason
    stranger = await broker.dial()
    stranger.send_bytes(b"\x00\x00")
    await stranger.closed()
    refused = broker.core.events.after()
    assert [(e.kind, e.client_id, e.user, e.about["code"]) for e in refused] == [
        ("refused", "dev", "nobody", 0x86),
        ("refused", "dev", "nobody", 0x86),
        ("refused", "", "", 0x82),
    ]
    assert refused[0].about["why"] == "bad user name or password"


async def test_a_session_reset_is_recorded_with_its_reason() -> None:
    async with running(max_messages=1, retain_for_s=0) as broker:
        await broker.offline_session(b"dev", b"a")
        publisher = await broker.connect(b"p", clean=True)
        await publisher.deliver(b"a", b"1")
        await publisher.deliver(b"a", b"2")
        await broker.core.committer.drain()
        await run_retention(broker.core)
        again = await broker.connect(b"dev")
        assert not again.connack.session_present
        kinds = [kind for kind, _ in recorded(broker, "dev")]
        assert kinds == ["connected", "disconnected", "reset", "connected"]
        (about,) = (about for kind, about in recorded(broker, "dev") if kind == "reset")
        assert (about["code"], about["reason"]) == (410, "max_messages")


async def test_a_store_failure_and_its_recovery_are_recorded(broker: Broker) -> None:
    publisher = await broker.subscriber(b"p", b"a")
    broker.store.fail_submit(StoreFull("no space"))
    publisher.publish(b"a")
    await broker.turns(lambda: recorded(broker)[-1][0] == "store_stopped")
    assert recorded(broker)[-1] == ("store_stopped", {"why": "no space"})
    await broker.turns(lambda: recorded(broker)[-1][0] == "store_writes")


# ------------------------------------------------------------------------------------- limits


def events() -> Events:
    return Events(ManualClock())


def test_a_flood_from_one_source_evicts_no_events_of_other_clients() -> None:
    kept = events()
    kept.add("connected", b"quiet")
    for number in range(EVENTS_MAX + 1):
        kept.add("refused", b"guess-%d" % number, address="6.6.6.6:1")
        kept.add("connected", b"flapping")
    assert len(kept.after(0, "quiet")) == 1
    assert len(kept.after(0, "flapping")) == OF_ONE_MAX
    assert len(kept.after()) == 2 * OF_ONE_MAX + 1


def test_the_newest_events_are_kept_in_order() -> None:
    kept = events()
    for number in range(EVENTS_MAX + 10):
        kept.add("connected", b"%d" % number)
    found = kept.after()
    assert [found[0].client_id, found[-1].client_id] == ["10", str(EVENTS_MAX + 9)]
    assert len(kept._by_source) == len(found) == EVENTS_MAX
    assert all(after.number == before.number + 1 for before, after in pairwise(found))
    assert kept.after(found[-2].number) == found[-1:]


async def test_cancelling_one_waiting_reader_does_not_affect_another() -> None:
    kept = events()
    readers = [asyncio.ensure_future(kept.next()) for _ in range(2)]
    await asyncio.sleep(0)
    readers[0].cancel()
    kept.add("expired", b"dev")
    await readers[1]


def test_a_client_that_flaps_does_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    clock = ManualClock()
    kept = Events(clock)
    for _ in range(10 * LINES_MAX):
        kept.add("connected", b"flapping")
    assert len(caplog.records) == LINES_MAX + 9
    kept.add("connected", b"other")
    clock.advance(ms=60_000)
    kept.add("connected", b"flapping")
    assert len(caplog.records) == LINES_MAX + 11


def test_a_line_break_in_a_client_id_is_escaped_in_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    events().add("connected", b"dev\nERROR forged \xff", version=5, session="new")
    assert caplog.messages == [
        r"connected client='dev\nERROR forged \\xff' version=5 session='new'"
    ]
    assert caplog.records[0].levelno == LEVELS["connected"]


async def test_long_names_of_unauthenticated_clients_are_cut(broker: Broker) -> None:
    broker.core.events.add("refused", b"x" * 65_535, user=b"y" * 65_535)
    assert len(str(broker.core.events.after()[-1])) < 500


async def test_a_refusal_records_the_protocol_version(broker: Broker) -> None:
    client = await broker.dial()
    assert isinstance(await client.connect(b"x" * 2000, version=5), Connack)
    assert broker.core.events.after()[0].version == 5
