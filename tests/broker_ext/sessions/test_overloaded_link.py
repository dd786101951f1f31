"""On an overloaded link, QoS 1 and 2 messages overtake unstored QoS 0 of other topics."""

import pytest

from broker_ext.sessions import sender
from broker_ext.sessions.subscriber import DELAYED_MS
from tests.support.mqtt import running

READINGS = [b"%d" % n * 300_000 for n in range(5)]
"""Together these are larger than a session's read-ahead."""


@pytest.fixture(autouse=True)
def _no_stall_timer(monkeypatch):
    monkeypatch.setattr(sender, "STALL_S", 3600)


async def flooded(broker, seconds, readings_qos=1, **options):
    """Return a device whose socket has been blocked for ``seconds``, and its publisher."""
    device = await broker.subscriber(b"device", (b"r", readings_qos), (b"c/#", 2), **options)
    source, session = await broker.connect(clean=True), broker.session(b"device")
    session.peer.pause_writing()
    await source.deliver(b"r", *READINGS, qos=0)
    await source.quiet()
    for _ in range(seconds):
        session.subscriber.sender._stall_timer.cancel()
        session.subscriber.sender._check_stall(0, 0, 0)
    return device, source


async def resume(broker):
    await broker.settled()
    broker.session(b"device").peer.resume_writing()


@pytest.mark.parametrize("clean", [False, True])
@pytest.mark.parametrize("is_overloaded", [False, True])
async def test_commands_pass_other_topics_only_on_an_overloaded_link(broker, clean, is_overloaded):
    seconds = sender.OVERLOAD_CHECKS if is_overloaded else sender.OVERLOAD_CHECKS - 1
    device, source = await flooded(broker, seconds, clean=clean)
    await source.deliver(b"c/valve", b"older", qos=0)
    await source.deliver(b"c/valve", b"open")
    await source.deliver(b"c/pump", b"start", qos=2)
    await source.deliver(b"c/valve", b"newer", qos=0)
    await source.quiet()
    await resume(broker)
    commands = [b"older", b"open", b"start"]
    expected = commands + READINGS if is_overloaded else READINGS + commands
    assert await device.payloads(9) == [*expected, b"newer"]
    assert broker.session(b"device").subscriber.window.live_qos0_bytes == 0


async def test_a_command_without_send_quota_does_not_hold_up_qos_0():
    async with running(max_inflight=1) as broker:
        device, source = await flooded(broker, sender.OVERLOAD_CHECKS, clean=True)
        await source.deliver(b"c/valve", b"open", b"close")
        await resume(broker)
        got = await device.publishes(6, ack=False)
        assert [one.payload for one in got] == [b"open", *READINGS]


async def test_stored_qos_0_is_not_overtaken_and_the_delay_is_reported_as_a_problem(broker):
    await broker.offline_session(b"forgotten", b"#")
    device, source = await flooded(broker, 0)
    await source.deliver(b"c/valve", b"open")
    for ms, expected in (DELAYED_MS // 2, []), (DELAYED_MS, ["qos0_backlog"]):
        broker.clock.advance(ms=ms)
        await source.deliver(b"c/valve", b"again")
        found = broker.core.events.problems.of("device", broker.core.clock.now_ms(), is_online=True)
        assert [problem.kind for problem in found] == expected
    await resume(broker)
    assert await device.payloads(8) == [*READINGS, b"open", b"again", b"again"]


async def test_commands_overtake_a_qos_0_subscription_even_if_its_messages_are_stored(broker):
    await broker.offline_session(b"forgotten", b"#")
    device, source = await flooded(broker, sender.OVERLOAD_CHECKS, readings_qos=0)
    await source.deliver(b"c/valve", b"open")
    await resume(broker)
    assert await device.payloads(6) == [b"open", *READINGS]
