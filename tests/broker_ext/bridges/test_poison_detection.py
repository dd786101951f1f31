"""Only a message that the remote broker keeps refusing (a poison message) becomes a dead letter.

The bridge puts a suspected message on trial: it resends the message alone, and uses other messages
as controls. `hub.decide` gives the fake remote broker's reaction to each PUBLISH: 0 accepts,
another reason code refuses, "drop" disconnects, and "keep" withholds the answer.

`gateway` runs a broker (`edge`) with one bridge. `in_time` advances the clock until a condition
holds.
"""

from collections import Counter

import pytest

from broker_ext.wire import Reason
from storage.api.outbox import Failure
from tests.broker_ext.bridges.steps import (
    bridge,
    connected,
    dead_letters,
    gateway,
    in_time,
    publish,
)
from tests.broker_ext.sinks.remote import scripted
from tests.support.mqtt import running
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.promise("P17")]

FAULTS = pytest.mark.parametrize("fault", ["drop", Reason.QUOTA_EXCEEDED])
NUMBERS = [b"%d" % number for number in range(12)]


@pytest.fixture
async def hub():
    async with scripted() as remote:
        yield remote


async def dead(edge):
    return sorted(letter.message.payload for letter in await dead_letters(edge))


@pytest.mark.main_path
@FAULTS
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(
    "odd", [{b"0"}, {b"11"}, {b"3", b"4", b"5", b"9"}], ids=lambda bad: str(sorted(bad))
)
async def test_poison_messages_become_dead_letters_and_the_others_arrive_in_order(
    hub, fault, qos, odd
):
    hub.decide = lambda packet: fault if packet.payload in odd else 0
    async with gateway(hub, inflight=4) as edge:
        await publish(edge, b"out/a", *NUMBERS, qos=qos)
        metrics = bridge(edge).metrics
        await in_time(edge, lambda: len(set(hub.payloads())) >= len(NUMBERS) - len(odd))
        await publish(edge, b"out/b", b"later", b"later")
        await in_time(edge, lambda: metrics.dead == len(odd) and b"later" in hub.payloads())
        assert await dead(edge) == sorted(odd)
        arrived = hub.payloads() if qos == 2 else dict.fromkeys(hub.payloads())
        assert [one for one in arrived if one != b"later"] == [n for n in NUMBERS if n not in odd]


@FAULTS
async def test_a_refused_topic_that_fills_the_window_does_not_block_other_topics(hub, fault):
    hub.decide = lambda packet: fault if packet.topic == b"out/bad" else 0
    async with gateway(hub, inflight=3) as edge:
        await publish(edge, b"out/bad", *NUMBERS)
        await publish(edge, b"out/good", b"behind", b"too")
        begun_s = edge.clock.monotonic()
        await in_time(edge, lambda: bridge(edge).metrics.dead == len(NUMBERS) and hub.taken[1:])
        assert hub.payloads() == [b"behind", b"too"]
        assert edge.clock.monotonic() - begun_s < 15, "only the first has a long trial"


@pytest.mark.parametrize("topics", [1, 60])
async def test_allowed_topics_pass_any_number_of_rejections(hub, monkeypatch, topics):
    monkeypatch.setattr("broker_ext.bridges.sending.REJECTIONS_MAX", 5)
    hub.decide = lambda packet: 0 if packet.topic == b"out/good" else Reason.NOT_AUTHORIZED
    async with gateway(hub, inflight=4) as edge:
        for number in range(60):
            edge.core.router.publish(b"out/%d" % (number % topics), b"denied", 1)
        await publish(edge, b"out/good", *NUMBERS)
        begun_s = edge.clock.monotonic()
        await in_time(edge, lambda: hub.taken)
        assert edge.clock.monotonic() - begun_s < 15
        await in_time(edge, lambda: bridge(edge).metrics.dead == 60 and hub.taken[11:])
        assert (hub.payloads(), len(hub.connects)) == (NUMBERS, 1)


async def test_a_wrong_acl_does_not_turn_the_backlog_into_dead_letters(hub, monkeypatch):
    monkeypatch.setattr("broker_ext.bridges.sending.REJECTIONS_MAX", 5)
    hub.decide = lambda _: Reason.NOT_AUTHORIZED
    async with gateway(hub) as edge:
        await publish(edge, b"out/a", *NUMBERS)
        await in_time(edge, lambda: len(hub.connects) == 2)
        assert "not authorized" in bridge(edge).trouble
        hub.decide = lambda _: 0
        await in_time(edge, lambda: bridge(edge).metrics.sent == 6)
        assert (await dead(edge), set(hub.payloads())) == (NUMBERS[:6], set(NUMBERS[6:]))


async def test_good_messages_do_not_wait_for_the_trial_of_each_bad_topic(hub):
    hub.decide = lambda packet: 0 if packet.topic == b"out/good" else "drop"
    async with gateway(hub, inflight=4) as edge:
        for number in range(8):
            edge.core.router.publish(b"out/%d" % number, b"bad", 1)
        await publish(edge, b"out/good", *NUMBERS)
        await in_time(edge, lambda: len(hub.taken) == len(NUMBERS))
        assert bridge(edge).metrics.dead <= 2
        await in_time(edge, lambda: bridge(edge).metrics.dead == 8)
        assert hub.payloads() == NUMBERS


@FAULTS
async def test_no_message_becomes_a_dead_letter_while_all_messages_are_refused(hub, fault):
    hub.decide = lambda _: fault
    async with gateway(hub, inflight=3) as edge:
        await publish(edge, b"out/a", *NUMBERS[:5])
        end_s = edge.clock.monotonic() + 20
        await in_time(edge, lambda: edge.clock.monotonic() > end_s)
        assert bridge(edge).trouble
        hub.decide = lambda _: 0
        await in_time(edge, lambda: bridge(edge).metrics.sent == 5)
        assert (sorted(hub.payloads()), await dead(edge)) == (NUMBERS[:5], [])


@pytest.mark.parametrize("quota", [1, 4])
async def test_a_quota_for_each_ten_seconds_makes_no_dead_letter(hub, quota):
    taken = Counter()

    def decide(_):
        period = edge.clock.monotonic() // 10
        taken[period] += 1
        return 0 if taken[period] <= quota else Reason.QUOTA_EXCEEDED

    hub.decide = decide
    async with gateway(hub, inflight=6) as edge:
        await publish(edge, b"out/a", *NUMBERS)
        await in_time(
            edge, lambda: bridge(edge).metrics.sent == len(NUMBERS) or bridge(edge).metrics.dead
        )
        assert (sorted(hub.payloads(), key=int), await dead(edge)) == (NUMBERS, [])


@pytest.mark.parametrize("answer", ["drop", Reason.QUOTA_EXCEEDED])
async def test_good_messages_pass_more_poison_messages_than_the_session_claims(
    hub, answer, monkeypatch
):
    monkeypatch.setattr("broker_ext.sessions.subscriber.AHEAD_MIN", 1)
    hub.decide = lambda packet: answer if packet.topic == b"out/bad" else 0
    async with gateway(hub, inflight=1) as edge:
        await publish(edge, b"out/bad", *[b"x"] * 5)
        await publish(edge, b"out/good", b"1", b"2")
        await in_time(edge, lambda: bridge(edge).metrics.sent == 2)
        await in_time(edge, lambda: bridge(edge).metrics.dead == 5)
        assert len(await dead(edge)) == 5


async def test_the_inflight_limit_still_applies_after_poison_detection(hub):
    hub.decide = lambda _: Reason.QUOTA_EXCEEDED if len(hub.seen) < 8 else 0
    async with gateway(hub, inflight=2) as edge:
        await publish(edge, b"out/a", b"1", b"2")
        await in_time(edge, lambda: bridge(edge).metrics.sent == 2)
        hub.decide = lambda _: "keep"
        await publish(edge, b"out/a", *NUMBERS)
        await in_time(edge, lambda: hub.kept)
        assert hub.most_in_flight == 2


async def test_a_single_refused_message_is_tried_again_on_the_same_connection(hub):
    hub.decide = lambda _: Reason.QUOTA_EXCEEDED if len(hub.seen) < 6 else 0
    async with gateway(hub) as edge:
        await publish(edge, b"out/a", b"x")
        await until(lambda: "refuses a message: quota exceeded" in bridge(edge).trouble)
        await in_time(edge, lambda: hub.taken)
        assert (len(hub.connects), await dead(edge)) == (1, [])


async def test_a_single_message_that_ends_each_connection_is_given_up_and_its_id_released(hub):
    def take_and_hang_up(packet):
        hub.ids.add(packet.packet_id)
        return "drop"

    hub.decide = take_and_hang_up
    async with gateway(hub) as edge:
        await publish(edge, b"out/a", b"x", qos=2)
        await in_time(edge, lambda: bridge(edge).metrics.dead and not hub.ids)
        assert [one.failure for one in await dead_letters(edge)] == [Failure.UNDELIVERABLE]


async def test_a_link_that_also_breaks_between_attempts_causes_no_dead_letter(hub):
    hub.decide = lambda _: "drop"
    async with gateway(hub) as edge:
        await publish(edge, b"out/a", b"x")
        for attempts in range(2, 7):
            await until(lambda attempts=attempts: len(hub.seen) == attempts)
            await connected(edge, 2 * attempts - 1)
            hub.cut()
        hub.decide = lambda _: 0
        await in_time(edge, lambda: hub.taken)
        assert await dead(edge) == []


async def test_a_retained_qos_0_poison_message_becomes_a_dead_letter(hub):
    hub.decide = lambda packet: "drop" if packet.topic == b"out/odd" else 0
    async with gateway(hub, {"pattern": "out/#", "qos": 0}, clean_start=True) as edge:
        await connected(edge)
        await publish(edge, b"out/odd", b"odd", qos=0, retain=True)
        await publish(edge, b"out/state", b"on", qos=0, retain=True)
        await in_time(edge, lambda: bridge(edge).metrics.dead and bridge(edge).trouble == "")
        assert (await dead(edge), set(hub.payloads())) == ([b"odd"], {b"on"})


async def test_retained_messages_beyond_the_hubs_quota_share_one_trial():
    async with running(max_retained_messages=1) as hub, gateway(hub) as edge:
        await hub.offline_session(b"office", b"out/count")
        await publish(hub, b"other", b"x", retain=True)
        await connected(edge)
        for number in range(50):
            await publish(edge, b"out/%d" % number, b"x", retain=True)
            await publish(edge, b"out/count", b"%d" % number)
        begun_s, metrics = edge.clock.monotonic(), bridge(edge).metrics
        await in_time(edge, lambda: (metrics.dead, metrics.sent) == (50, 50), hub)
        assert edge.clock.monotonic() - begun_s < 60
