"""A bridge copes with the quirks of other brokers, and with remote sessions older than its store.

Such a session may hold QoS 2 packet ids that the gateway does not know, so the bridge first
releases every packet id with a PUBREL. Most tests play the remote broker packet by packet.

``gateway`` runs a broker (``edge``) with one bridge.
"""

import asyncio

import pytest

from broker_ext.bridges import bridge as bridge_module
from broker_ext.wire import (
    Pingreq,
    Pingresp,
    Puback,
    Pubcomp,
    Publish,
    Pubrec,
    Pubrel,
    Reason,
    Suback,
    Subscribe,
    encode,
)
from storage.api.outbox import Failure, Reissue
from tests.broker_ext.bridges.steps import (
    IN,
    OUT,
    SESSION,
    Scripted,
    bridge,
    bridged,
    connected,
    dead_letters,
    events,
    gateway,
    losses,
    publish,
)
from tests.support.clock import pass_time
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.fixture
def few_ids(monkeypatch):
    monkeypatch.setattr(bridge_module, "PACKET_IDS", 5)
    monkeypatch.setattr("broker_ext.bridges.packet_ids.RELEASES_MAX", 3)


async def release(end, count):
    ids = [(await end.next(Pubrel)).packet_id for _ in range(count)]
    end.send(*map(Pubcomp, ids))
    return ids


# ------------------------------------------------------------------------------------------ QoS 2


@pytest.mark.promise("P5")
async def test_a_gateway_with_a_new_store_loses_no_message_in_either_direction(broker):
    old = await broker.connect(b"site-7")
    await old.subscribe((b"in/#", 2))
    for packet_id in (1, 65_535):
        old.publish(b"out/a", b"old", 2, packet_id=packet_id)
        await old.next(Pubrec)
    await old.cut()
    await publish(broker, b"in/a", b"queued for the site")
    office = await broker.subscriber(b"office", (b"out/#", 2))
    async with running() as edge:
        await edge.offline_session(b"valve", b"in/#")
        await edge.restart(bridges=bridged(broker.port, OUT, IN, client_id="site-7"))
        await publish(edge, b"out/a", b"new", qos=2)
        assert await office.payloads(1) == [b"new"]
        assert await (await edge.connect(b"valve")).payloads(1) == [b"queued for the site"]
        assert 65_535 not in broker.session(b"site-7").publisher.inbound


@pytest.mark.usefixtures("few_ids")
async def test_the_release_of_packet_ids_survives_a_restart_and_ignores_a_pubrec(remote, disk):
    async with gateway(remote, backend=disk) as edge:
        await publish(edge, b"out/a", b"new", qos=2)
        await release(await remote.accept(present=True), 3)
        await edge.restart()
        end = await remote.accept(present=True)
        end.send(Pubrec(1))
        assert await release(end, 3) + await release(end, 2) == [1, 2, 3, 4, 5]
        assert (await end.next(Publish)).payload == b"new"
        await edge.restart()
        assert (await (await remote.accept(present=True)).next(Publish)).payload == b"new"


@pytest.mark.usefixtures("few_ids")
async def test_a_broker_that_hangs_up_at_an_unknown_pubrel_is_a_recorded_risk(remote):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        for _ in range(3):
            end = await remote.accept(present=True)
            await end.next(Pubrel)
            end.abort()
        assert await (await remote.accept(present=True)).payloads(1) == [b"x"]
        assert await losses(edge) == [(SESSION, 409, "remote-packet-ids-unknown")]


@pytest.mark.usefixtures("few_ids")
async def test_broken_downloads_do_not_cancel_the_release_of_packet_ids(remote):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        for _ in range(3):
            end = await remote.accept(present=True)
            await end.next(Pubrel)
            end.send_bytes(encode(Publish(2, b"in/a", 1, bytes(5000)), 5)[:2000])
            await until(lambda: bridge(edge).link.connection.is_downloading)
            end.abort()
        end = await remote.accept(present=True)
        assert await release(end, 3) + await release(end, 2) == [1, 2, 3, 4, 5]
        assert await end.payloads(1) == [b"x"]
        assert await losses(edge) == []


@pytest.mark.usefixtures("few_ids")
async def test_packet_ids_are_released_after_returning_from_another_address(remote):
    other = Scripted()
    await other.listen()
    addresses = [f"mqtt://127.0.0.1:{one.port}" for one in (remote, other)]
    async with gateway(remote, addresses=addresses) as edge:
        end = await remote.accept()
        await connected(edge)
        end.abort()
        (await remote.dialled()).abort()
        await other.accept()
        await connected(edge, 2)
        other.close()
        assert await release(await remote.accept(present=True), 3) == [1, 2, 3]


async def test_a_broker_without_qos_2_may_answer_with_puback(remote):
    async with gateway(remote, version=4) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        end = await remote.accept()
        end.send(Puback((await end.next(Publish)).packet_id))
        await until(lambda: bridge(edge).metrics.sent)


@pytest.mark.promise("P17")
async def test_with_clean_start_a_message_is_sent_again_until_its_pubcomp(remote):
    async with gateway(remote, clean_start=True) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        for is_last in (False, True):
            end = await remote.accept()
            end.send(Pubrec((await end.next(Publish)).packet_id))
            released = await end.next(Pubrel)
            if not is_last:
                end.abort()
        end.send(Pubcomp(released.packet_id))
        await until(lambda: bridge(edge).metrics.sent)
        assert (await edge.unsettled(SESSION), await losses(edge)) == ([], [])


@pytest.mark.promise("P17")
async def test_a_message_whose_pubrel_goes_to_another_session_is_a_recorded_loss(remote):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        end = await remote.accept()
        end.send(Pubrec((await end.next(Publish)).packet_id))
        await end.next(Pubrel)
        await edge.restart(bridges=bridged(remote.port, client_id="another"))
        await remote.accept()
        await connected(edge)
        assert await losses(edge) == [(SESSION, 410, "remote-session-replaced")]


async def test_packet_identifier_in_use_counts_as_success_only_for_a_retransmission(remote):
    async with gateway(remote) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        end = await remote.accept()
        sent = await end.next(Publish)
        in_use = Pubrec(sent.packet_id, Reason.PACKET_IDENTIFIER_IN_USE)
        end.send(in_use)
        await release(end, 1)
        assert await end.next(Publish) == sent
        end.send(Pubrec(sent.packet_id))
        await release(end, 1)
        await publish(edge, b"out/a", b"y", qos=2)
        in_use = in_use._replace(packet_id=(await end.next(Publish)).packet_id)
        end.abort()
        end = await remote.accept(present=True)
        assert (await end.next(Publish)).dup
        end.send(in_use)
        await release(end, 1)
        await until(lambda: bridge(edge).metrics.sent == 2)


@pytest.mark.promise("P5")
@pytest.mark.parametrize("version", [3, 4, 5])
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_message_that_is_repeated_without_dup_arrives_once(remote, version, restarts):
    async with gateway(remote, IN, version=version) as edge:
        await edge.offline_session(b"device", b"in")
        end = await remote.accept(subscribes=True)
        end.publish(b"in", b"x", 2, packet_id=7)
        await end.next(Pubrec)
        if restarts:
            await edge.restart()
        else:
            end.abort()
        end = await remote.accept(present=version > 3)
        end.publish(b"in", b"x", 2, packet_id=7)
        while type(await end.any()) is not Pubrec:
            pass
        assert (await edge.history(), await losses(edge)) == ([b"x"], [])


@pytest.mark.promise("P17")
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_packet_id_that_a_crashed_broker_uses_again_hides_no_message(remote, restarts):
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", b"in")
        for number, payload in enumerate([b"before", b"after", b"after"]):
            end = await remote.accept(present=number > 0, subscribes=not number)
            end.send(Publish(4, b"in", 7, payload))
            while type(await end.any()) is not Pubrec:
                pass
            if restarts:
                await edge.restart()
            else:
                end.abort()
        assert await edge.history() == [b"before", b"after"]
        end = await remote.accept(present=True)
        end.send(Pubrel(7))
        while type(await end.any()) is not Pubcomp:
            pass
        await edge.restart()
        assert not bridge(edge).parts.stored_state.contents


@pytest.mark.promise("P5")
async def test_after_session_present_0_a_duplicate_is_dropped_and_a_new_payload_is_delivered(
    remote,
):
    async with gateway(remote, IN) as edge:
        await edge.offline_session(b"device", b"in")
        for flags, payload, is_repeated in [(4, b"x", False), (12, b"x", True), (12, b"y", False)]:
            end = await remote.accept(subscribes=not is_repeated)
            end.send(Publish(flags, b"in", 7, payload))
            while type(await end.any()) is not Pubrec:
                pass
            end.abort()
        assert await edge.history() == [b"x", b"y"]


# -------------------------------------------------------------------------------- inbound messages


@pytest.mark.promise("P17")
@pytest.mark.parametrize(
    ("packet", "topic", "failure"),
    [
        (b"\x32\x0d\0\4in/a\0\1\3\x08\0\0x", b"in/a", Failure.REJECTED),  # empty Response Topic
        (b"\x32\x0a\0\4in/\xff\0\1\0x", b"in/\xff", Failure.REJECTED),
        (b"\x32\x06\0\0\0\1\0x", b"", Failure.REJECTED),
        (
            encode(Publish(2, b"in" + 200 * b"/a", 1, b"x"), 5),
            b"in" + 200 * b"/a",
            Failure.REJECTED,
        ),
        (encode(Publish(2, b"in/a", 1, bytes(300_000)), 5), b"in/a", Failure.TOO_LARGE),
    ],
    ids=["property", "topic", "no topic", "levels", "size"],
)
async def test_an_inbound_message_that_is_refused_is_a_dead_letter(
    remote, disk, packet, topic, failure
):
    bridges = bridged(remote.port, IN | {"direction": "both"})
    async with running(disk, bridges=bridges, max_packet_bytes=10_000) as edge:
        await edge.offline_session(b"device", b"in/#")
        end = await remote.accept(subscribes=True)
        end.send_bytes(packet)
        end.publish(b"in/b", b"behind", packet_id=2)
        assert await end.next(Puback) == Puback(1)
        (letter,) = await edge.store.outbox.dead_letters(b"$sessions")
        assert (letter.message.topic, letter.failure) == (topic, failure)
        assert await end.next(Puback) == Puback(2)
        assert await edge.history() == [b"behind"]

        await edge.core.committer.apply(Reissue(letter.id, edge.clock.now_ms(), b"operator"))
        await edge.core.reissued.look()
        await until(lambda: dead_letters(edge))
        assert not bridge(edge).link.session.subscriber.window.sent, "it must not go back"


@pytest.mark.promise("P17")
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(("bytes_max", "breaks"), [(10_000, 0), (1_000_000, 2)])
async def test_an_inbound_message_that_never_arrives_completely_is_a_dead_letter(
    remote, qos, bytes_max, breaks
):
    """The last connections end before the remote broker has read the acknowledgement."""
    bridges = bridged(remote.port, IN, max_delivery_attempts=2)
    answer = (Puback if qos == 1 else Pubrec)(1)
    async with running(bridges=bridges, max_packet_bytes=bytes_max) as edge:
        for number in range(breaks + 3 if breaks else 2):
            end = await remote.accept(present=number > 0, subscribes=not number)
            flags = (number > 0) << 3 | qos << 1
            end.send_bytes(encode(Publish(flags, b"in/a", 1, bytes(300_000)), 5)[:2000])
            if number == breaks:
                assert await end.next(type(answer)) == answer
            else:
                await until(
                    lambda: (link := bridge(edge).link) and link.connection._reader.download
                )
            end.abort()
            await until(lambda count=number + 1: len(events(edge, "bridge_disconnected")) >= count)
        end = await remote.dialled()
        assert await end.any() == answer
        assert [one.failure for one in await dead_letters(edge)] == [Failure.TOO_LARGE]


@pytest.mark.promise("P17")
@pytest.mark.parametrize("topic", [b"s/$foo", b"s/$SYS/x", b"s/", b"s"])
async def test_an_inbound_message_without_a_local_topic_is_a_dead_letter(remote, topic):
    async with gateway(remote, IN | {"pattern": "#", "remote_prefix": "s/"}) as edge:
        end = await remote.accept(subscribes=True)
        end.publish(topic, b"x", 2, packet_id=1)
        await end.next(Pubrec)
        (letter,) = await edge.store.outbox.dead_letters(b"$sessions")
        assert (letter.message.topic, letter.message.payload) == (topic, b"x")


@pytest.mark.parametrize(("options", "flags"), [({}, 3), ({"version": 4, "try_private": False}, 2)])
async def test_a_refused_retained_message_that_arrives_twice_has_one_dead_letter(
    remote, options, flags
):
    topic = b"in" + 200 * b"/a"
    async with gateway(remote, IN, **options) as edge:
        for number, first in enumerate([flags, 11]):
            end = await remote.accept(present=number > 0, subscribes=not number)
            end.send(Publish(first, topic, 1 + number, b"x"))
            await end.next(Puback)
            end.abort()
        assert len(await dead_letters(edge)) == 1


# -------------------------------------------------------------------------- CONNECT and SUBSCRIBE


async def test_the_bridge_retries_connect_without_the_refused_features(remote):
    async with gateway(remote, state_topic="state") as edge:
        hellos = []
        for refusal in (b"\x20\3\0\x9a\0", b"\x20\3\0\x90\0", b"\x20\2\0\1", b"\x20\2\0\1"):
            end = await remote.dialled()
            end.send_bytes(refusal)
            hellos.append(end.hello)
        hellos.append((await remote.accept()).hello)
        assert [(one.version, one.is_bridge, one.will and one.will.retain) for one in hellos] == [
            (5, False, True),
            (5, False, False),
            (5, False, None),
            (4, True, None),
            (4, False, None),
        ]
        await connected(edge)


async def test_a_broker_that_refuses_every_version_is_asked_for_mqtt_5_again(remote):
    async with gateway(remote, try_private=False):
        for version in (5, 4, 5):
            end = await remote.dialled()
            assert end.hello.version == version
            end.send_bytes(b"\x20\2\0\1")


async def test_a_refused_subscription_is_tried_again_on_the_same_connection(remote):
    async def next_subscribe():
        while type(packet := await end.any()) is Pingreq:
            end.send(Pingresp())
        return packet

    async with gateway(remote, IN, ack_timeout=3600) as edge:
        end = await remote.accept()
        end.send(Suback((await end.next(Subscribe)).packet_id, b"\x80"))
        await until(lambda: "is refused" in bridge(edge).trouble)
        again = asyncio.ensure_future(next_subscribe())
        await until(lambda: again.done() or pass_time(edge, 1))
        end.send(Suback(again.result().packet_id, b"\2"))
        await until(lambda: bridge(edge).trouble == "")
        assert bridge(edge).metrics.connects == 1


async def test_overlapping_patterns_share_a_filter_unless_that_is_refused(remote):
    async with gateway(remote, IN | {"pattern": "a/b/#"}, IN | {"pattern": "a/+/c"}) as edge:
        end = await remote.accept()
        wide = await end.next(Subscribe)
        assert [one.filter for one in wide.filters] == [b"a/+/#"]
        end.send(Suback(wide.packet_id, b"\x87"))
        own = await end.next(Subscribe)
        assert {one.filter for one in own.filters} == {b"a/b/#", b"a/+/c"}
        end.send(Suback(own.packet_id, b"\2\2"))
        await connected(edge)
        assert bridge(edge).trouble == ""


async def test_a_remote_session_keeps_the_filters_that_it_was_first_granted(remote):
    """Otherwise a message would match both old and new filters during the change."""
    async with gateway(remote, IN | {"pattern": "a/b/#"}, IN | {"pattern": "a/+/c"}) as edge:
        end = await remote.accept()
        for codes in (b"\x87", b"\2\2"):
            end.send(Suback((await end.next(Subscribe)).packet_id, codes))
        await connected(edge)
        for is_present, filters in [(True, {b"a/b/#", b"a/+/c"}), (False, {b"a/+/#"})]:
            await edge.restart()
            end = await remote.accept(present=is_present, subscribes=True)
            assert {one.filter for one in end.subscribed.filters} == filters
            await connected(edge)
        await edge.restart()
        end = await remote.accept(present=True)
        end.send(Suback((await end.next(Subscribe)).packet_id, b"\x80"))
        await until(lambda: "'a/+/#' is refused" in bridge(edge).trouble)


async def test_the_merged_filter_is_kept_if_the_separate_filters_are_refused_too(remote):
    async with gateway(remote, IN | {"pattern": "a/b/#"}, IN | {"pattern": "a/+/c"}) as edge:
        end = await remote.accept()
        for codes in (b"\x80", b"\x80\x80"):
            end.send(Suback((await end.next(Subscribe)).packet_id, codes))
        await connected(edge)
        assert list(bridge(edge).link.subscriptions.refused) == [b"a/+/#"]


async def test_an_inbound_pattern_may_be_a_shared_subscription(broker):
    jobs = IN | {"pattern": "$share/sites/jobs/#", "remote_prefix": "all/"}
    async with gateway(broker, jobs) as edge:
        await connected(edge)
        worker = await edge.subscriber(b"worker", b"#")
        await publish(broker, b"all/jobs/1", b"count")
        assert (await worker.next(Publish)).topic == b"jobs/1"
