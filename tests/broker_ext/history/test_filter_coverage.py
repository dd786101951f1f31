"""A reader resumes only over filters that ``history_filters`` have covered all the time.

The option lists filters whose messages are stored even without a subscriber. A follower has no
stored session, so messages of other topics may be missing when the follower returns. ``ask``
subscribes a follower, ``after`` a position or from the ``last`` n messages. ``place`` returns a
delivery's position. ``verdict`` returns a SUBACK's Reason String and User Properties.
"""

import pytest

from broker_ext.history.subscription import WARNED_MAX
from broker_ext.wire.properties import Property
from storage.api.errors import ResumeHistoryUnavailable
from tests.broker_ext.history.steps import publish, take
from tests.broker_ext.sessions.followers import REFUSED, after, ask, last, place, reader, verdict
from tests.storage.harness import BACKENDS, scratch
from tests.support.mqtt import running


@pytest.fixture(params=BACKENDS)
def backend(request):
    with scratch() as path:
        yield BACKENDS[request.param](path)


def keeping(*filters):
    return {
        "history_filters": filters,
        "retain_for_s": 1e6,
        "pinned_defaults": ("history_filters",),
    }


@pytest.mark.parametrize("kept", [(), ("sensor/#",), ("sensors/b",), ("other", "sensors/+")])
async def test_a_follower_of_an_uncovered_filter_is_warned_and_cannot_resume(kept, caplog):
    filters = b"other", b"sensors/#"
    async with running(**keeping(*kept)) as broker:
        client = await reader(broker)
        suback = await ask(client, last(0), *filters)
        assert suback.reasons == b"\1\1"
        assert b"history_filters" in verdict(suback)[0]
        assert "history_filters does not cover 'sensors/#'" in caplog.text
        await publish(broker, b"sensors/a/1", b"read")
        position = place((await client.publishes(1))[0])
        await client.disconnect()
        await publish(broker, b"sensors/a/1", b"missed")
        suback = await ask(await reader(broker), after(position), *filters)
        assert suback.reasons == bytes((REFUSED, REFUSED))
        assert verdict(suback)[1][b"resume"].startswith(b"410 ")


async def test_a_follower_of_a_covered_filter_is_not_warned(caplog):
    async with running(**keeping("sensors/#")) as broker:
        suback = await ask(await reader(broker), last(0), b"sensors/+/temp")
        assert suback.properties.get(Property.REASON_STRING) is None
        assert "history_filters" not in caplog.text


async def test_warnings_are_bounded(broker, caplog):
    for number in range(WARNED_MAX + 5):
        for _ in range(2):
            await broker.core.history.subscribe([f"t/{number}"]).aclose()
    assert caplog.text.count("history_filters does not cover") == WARNED_MAX
    assert caplog.text.count("'t/0'") == 1


@pytest.mark.parametrize(("first", "between"), [((), ()), (("a/#",), ()), (("a/#",), ("a/2",))])
async def test_a_position_from_before_a_filter_was_added_is_refused(backend, first, between):
    async with running(backend, **keeping(*first)) as broker:
        position = broker.core.history.position
        await broker.restart(**keeping(*between))
        await publish(broker, b"a/1", b"missed")
        await broker.restart(**keeping("a/#"))
        fresh = broker.core.history.position
        await publish(broker, b"a/1", b"kept")
        await broker.crash_and_restart()
        with pytest.raises(ResumeHistoryUnavailable):
            broker.core.history.subscribe(["a/#"], resume=position)
        async with broker.core.history.subscribe(["a/#"], resume=fresh) as messages:
            assert [m.payload for m in await take(messages, 1)] == [b"kept"]
        assert await broker.history() == [b"kept"]


@pytest.mark.parametrize("then", [("a/+", "b"), ("#",), ("a/1",)])
async def test_a_position_is_valid_while_its_filter_stays_covered(backend, then):
    async with running(backend, **keeping("a/+")) as broker:
        position = broker.core.history.position
        for _ in range(2):
            await broker.restart(**keeping(*then))
        await publish(broker, b"a/1", b"kept")
        async with broker.core.history.subscribe(["a/1"], resume=position) as messages:
            assert messages.is_resumable
            assert [m.payload for m in await take(messages, 1)] == [b"kept"]
