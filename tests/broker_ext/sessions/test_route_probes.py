"""While a proxy answers 404 to everything, the broker repeats allowed questions once a second."""

from broker_ext.plugin.http_replies import Reply
from broker_ext.plugin.outages import PROBE_PAUSE_S, OutageWatch
from broker_ext.plugin.views import SessionView
from tests.support.clock import ManualClock


async def test_a_lost_route_is_probed_again_only_after_a_pause():
    asked, status = [], 200

    async def request(_session, topic, _action):
        asked.append(topic)
        return Reply(is_standard=True, answer=status == 200, status=status)

    clock, device = ManualClock(), SessionView()
    device.client_id = "device"
    watch = OutageWatch(request, clock)
    await watch.ask(device, "allowed", "publish")
    status = 404
    for probes in (1, 2):
        for _ in range(10):
            assert (await watch.ask(device, "new", "publish")).is_undecided
        assert asked.count("allowed") == 1 + probes
        clock.advance(ms=round(1000 * PROBE_PAUSE_S))
