"""The operation ``events``: older pages, and the events that only operators see."""

import pytest

from broker_ext.admin.errors import OperationRefused
from broker_ext.admin.overview import events
from tests.broker_ext.access.deployment import deployed, may_publish, write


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


async def test_a_denied_publish_is_one_event_for_each_topic_of_a_connection(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("acl", "topic allowed\n")
    async with deployed(access={"acl_file": "acl", "allow_anonymous": True}) as broker:
        client = await broker.login(None, client_id=b"meter", version=5)
        for topic in (b"doors/vault", b"allowed", b"doors/vault", b"x" * 1000):
            assert await may_publish(client, topic) == (topic == b"allowed")
        first, long = (await events(broker.core, kind="publish_denied"))["events"]
    assert first["text"] == "The ACL denied a message from meter to doors/vault."
    assert len(long["text"]) < 300
