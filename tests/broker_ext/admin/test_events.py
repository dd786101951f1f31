"""The operation ``events``: older pages, and the events that only operators see."""

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.overview import events


@pytest.mark.parametrize(("per_client", "listed"), [(0, 30), (2, 20)])
async def test_older_pages_reach_every_event_once(broker, per_client, listed):
    for number in range(30):
        broker.core.events.add("expired", b"device-%d" % (number % 10))
    numbers, before = [], 0
    for _ in range(listed // 5):
        page = await events(broker.core, before=before, limit=5, per_client=per_client)
        numbers[:0] = [event["number"] for event in page["events"]]
        before = page["earlier"]
        broker.core.events.add("expired", b"newcomer")
    assert (numbers, before) == (list(range(31 - listed, 31)), 0)


async def test_a_page_has_one_direction(broker):
    with pytest.raises(OperationRefused, match="cannot be combined"):
        await events(broker.core, after=1, before=5)
