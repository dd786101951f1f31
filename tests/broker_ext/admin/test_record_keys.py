"""The raw fields of a session's record, and the count of logged messages."""

import json

from tests.broker_ext.admin.control_socket import ask, command, controlled


async def test_sessions_and_counters_report_their_raw_fields(broker, tmp_path):
    created_ms = broker.clock.now_ms()
    client = await broker.connect(b"device", version=5, expiry=600)
    await client.subscribe(b"a")
    broker.clock.advance(ms=1000)
    await client.disconnect()
    publisher = await broker.connect(b"p", clean=True)
    await publisher.deliver(b"a", b"1", b"2")
    await publisher.deliver(b"unsubscribed", b"3")
    async with controlled(broker, tmp_path):
        listed = await command(tmp_path, "sessions", "--json")
        assert (await ask(tmp_path, "figures"))["counts"]["logged"] == 2
    row = json.loads(listed.output)["sessions"][0]
    assert (row["client_id"], row["lag"], row["expiry_s"]) == ("device", 2, 600)
    assert (row["created_ms"], row["detached_ms"]) == (created_ms, created_ms + 1000)
