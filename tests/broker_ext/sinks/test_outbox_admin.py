"""The admin operations of the outbox: listing, showing, reissuing and purging messages.

``answering`` runs the HTTP endpoint of a webhook. ``done`` waits until the sink has delivered a
number of messages. ``drained`` waits for pending commits.
"""

import base64
import json
import logging
from typing import Any

import pytest

from broker_ext.admin.catalog import OPERATIONS
from broker_ext.admin.errors import OperationRefused
from storage.api import Advance
from storage.api.outbox import DeadLetter, Failure
from tests.broker_ext.sinks.receiver import Answer, Receiver, Request, answering
from tests.broker_ext.sinks.steps import (
    backlog,
    dead_letters,
    done,
    drained,
    publish,
    run_for,
    sink,
)
from tests.broker_ext.sinks.webhooks import hook
from tests.storage.harness import Backend
from tests.support.mqtt import Broker, running
from tests.support.waiting import until


async def ask(broker: Broker, name: str, **arguments: Any) -> Any:
    answer = await OPERATIONS[name].run(broker.core, **arguments)
    json.dumps(answer)
    return answer


def rejecting(receiver: Receiver, *payloads: bytes) -> None:
    def decide(request: Request) -> Answer:
        return Answer(422 if request.body in payloads else 204)

    receiver.decide = decide


async def wait_for_dead_letters(broker: Broker, number: int) -> None:
    async def enough() -> bool:
        return (await backlog(broker)).dead >= number

    await until(enough)


async def test_dead_letters_are_listed_and_the_payload_is_shown_only_on_request(
    backend: Backend,
) -> None:
    async with answering() as receiver:
        rejecting(receiver, b"poison")
        async with running(backend, sinks=hook(receiver, workers=1)) as broker:
            await publish(broker, b"1", b"poison", b"poison", b"poison", b"2")
            await done(broker, 2)
            await wait_for_dead_letters(broker, 3)
            (told,) = await ask(broker, "outbox_backlog")
            assert (told["queue"], told["done"], told["dead"]) == ("alerts", 2, 3)
            assert told["destination"] == f"http://127.0.0.1:{receiver.port}"
            found: list[int] = []
            after = ""
            while True:
                page = await ask(
                    broker, "outbox_dead_letters", queue="alerts", after=after, limit=2
                )
                found += [letter["id"] for letter in page["dead_letters"]]
                after = page["next"]
                if not after:
                    break
            assert found == [m.id for m in await dead_letters(broker)]
            letter = page["dead_letters"][-1]
            assert letter["failure"] == "rejected"
            assert (letter["topic"], letter["payload_bytes"]) == ("alerts/a", 6)
            assert "poison" not in json.dumps(await ask(broker, "outbox_show", message_id=found[0]))
            shown = await ask(broker, "outbox_show", message_id=found[0], payload=True)
            assert base64.b64decode(shown["payload"]) == b"poison"


async def test_a_reissue_is_a_fresh_message_due_at_once_and_in_the_audit(backend: Backend) -> None:
    async with answering() as receiver:
        rejecting(receiver, b"poison")
        async with running(backend, sinks=hook(receiver)) as broker:
            await publish(broker, b"poison")
            await wait_for_dead_letters(broker, 1)
            receiver.decide = None
            told = await ask(broker, "outbox_reissue", message_id=1, actor="alice")
            assert told == {"message_id": 1, "new_id": 2, "queue": "alerts"}
            await done(broker, 1)
            old = await ask(broker, "outbox_show", message_id=1)
            new = await ask(broker, "outbox_show", message_id=2)
            assert (old["state"], old["reissued_as"], old["has_body"]) == ("reissued", 2, False)
            assert (new["state"], new["reissue_of"]) == ("done", 1)
            assert [r.attempt for r in receiver.requests] == [1, 1]
            assert len({r.event_id for r in receiver.requests}) == 1
            with pytest.raises(OperationRefused) as refused:
                await ask(broker, "outbox_reissue", message_id=1, actor="alice")
            assert refused.value.code == 409
            (record,) = (await ask(broker, "outbox_audit"))["records"]
            assert (record["actor"], record["message_id"], record["new_id"]) == ("alice", 1, 2)
            assert record["at_ms"] == broker.clock.now_ms()


async def test_time_and_sequence_give_the_order_of_arrival_despite_a_retry_and_a_reissue():
    async with (
        answering(Answer(400), Answer(500)) as receiver,
        running(sinks=hook(receiver, workers=1, body="json", qos0=True)) as broker,
    ):
        await publish(broker, b"reissued", b"retried")
        await publish(broker, b"unstored", qos=0)
        await publish(broker, b"newest")
        await done(broker, 2)
        await broker.restart()
        await run_for(broker, 6, step_s=6)
        await ask(broker, "outbox_reissue", message_id=1, actor="operator")
        await done(broker, 4)
    accepted = {}
    for request in receiver.requests[2:]:
        body = json.loads(request.body)
        accepted[body["payload"]] = body["time_ms"], int(request.headers["amqtt-sequence"])
    assert list(accepted) == ["unstored", "newest", "retried", "reissued"]
    assert len({time_ms for time_ms, _ in accepted.values()}) == 1
    assert sorted(accepted, key=accepted.get) == ["reissued", "retried", "unstored", "newest"]


async def test_an_unknown_message_or_an_invalid_page_cursor_is_refused(backend: Backend) -> None:
    async with answering() as receiver, running(backend, sinks=hook(receiver)) as broker:
        for name in ("outbox_show", "outbox_reissue"):
            more = {"actor": "a"} if name == "outbox_reissue" else {}
            with pytest.raises(OperationRefused) as refused:
                await ask(broker, name, message_id=99, **more)
            assert refused.value.code == 404
        for arguments in ({"queue": "a", "after": "1"}, {"queue": "a", "after": "x-1"}):
            with pytest.raises(OperationRefused):
                await ask(broker, "outbox_dead_letters", **arguments)
        assert await ask(broker, "outbox_dead_letters", queue="none") == {
            "dead_letters": [],
            "next": "",
        }


async def test_a_session_s_dead_letter_is_shown_and_reissued(backend: Backend) -> None:
    async with running(backend) as broker:
        client = await broker.subscriber(b"thermometer", b"a")
        session = broker.session(b"thermometer")
        await publish(broker, b"1", topic=b"a")
        (entry,) = (
            await broker.store.inner.read(0, lambda _: 1, entries_max=1, bytes_max=1)
        ).entries
        await broker.core.committer.apply(
            Advance(
                session.consumer_id,
                session.incarnation,
                dead=[DeadLetter(entry[0], Failure.TOO_LARGE, broker.clock.now_ms())],
            )
        )
        await client.publishes(1)
        page = await ask(broker, "outbox_dead_letters", queue="$sessions")
        (letter,) = page["dead_letters"]
        assert (letter["destination"], letter["failure"]) == ("thermometer", "too_large")
        told = await ask(broker, "outbox_reissue", message_id=letter["id"], actor="a")
        assert told["queue"] == "$sessions"


async def test_a_group_s_dead_letter_names_the_shared_subscription() -> None:
    async def destinations() -> list[str]:
        await broker.core.committer.drain()
        page = await ask(broker, "outbox_dead_letters", queue="$sessions")
        shown = await ask(broker, "outbox_show", message_id=page["dead_letters"][0]["id"])
        return [one["destination"] for one in (*page["dead_letters"], shown)]

    async with running(max_delivery_attempts=1) as broker:
        worker = await broker.subscriber(b"worker", b"$share/g/a")
        await publish(broker, b"poison", topic=b"a")
        await worker.publishes(1, ack=False)
        await worker.cut()
        await (await broker.connect(b"worker")).quiet()
        await broker.turns(lambda: broker.core.metrics.session_dead)
        assert await destinations() == ["$share/g/a"] * 2
        await broker.connect(b"worker", clean=True)
        await broker.turns(lambda: not broker.core.groups.groups)
        assert await destinations() == ["$share/(deleted)"] * 2


async def test_a_purge_deletes_what_is_old_enough_of_one_sink_or_all(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async with answering() as receiver, answering() as other:
        rejecting(receiver, b"poison")
        sinks = hook(receiver) + hook(other, name="more", filters=("more",))
        async with running(backend, sinks=sinks) as broker:
            await publish(broker, b"poison", *(b"%d" % n for n in range(30)))
            await publish(broker, b"1", topic=b"more")
            await done(broker, 30)
            await done(broker, 1, "more")
            await wait_for_dead_letters(broker, 1)
            await drained(broker)
            keep: dict[str, Any] = {"done_kept_ms": 1000, "dead_kept_ms": 1000}
            purged = await ask(broker, "outbox_purge", **keep)
            assert (purged["messages"], purged["more"], purged["withholding"]) == (0, False, [])
            broker.clock.advance(ms=1001)
            purged = await ask(
                broker, "outbox_purge", queue="alerts", **keep | {"dead_kept_ms": 2000}
            )
            assert purged["messages"] == 30
            assert (await backlog(broker, "more")).done == 1
            assert (await ask(broker, "outbox_purge", **keep))["messages"] == 2
            of_store = [r for r in caplog.records if r.name == "amqtt_durable.store"]
            assert [r for r in of_store if r.levelno > logging.INFO] == []
            assert sink(broker).metrics.dead == 1
