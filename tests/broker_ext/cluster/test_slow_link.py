"""A node reads the log of a real NATS server through a slow link."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest

from storage.api.errors import StoreUnavailable
from storage.log.jetstream import DIRECT_S, Subjects, connect
from storage.log.requests import read_directly
from tests.broker_ext.cluster.nats_server import server
from tests.gateway.uplink import HOST, Uplink
from tests.support.ports import free_port

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(60)]


@asynccontextmanager
async def slow_log(folder, records):
    """Yield a log that contains the records, and its link of 60 kB/s."""
    async with server(folder, "") as port:
        uplink = Uplink(free_port(), port, round_trip_s=0)
        await uplink.restore()
        log = await connect([f"nats://{HOST}:{uplink.port}"])
        try:
            for record in records:
                await log.links.clients()[0].request(Subjects("0").log, record, timeout=10)
            uplink.bytes_per_s, uplink.carried_bytes = 60_000, 0
            yield log, uplink
        finally:
            await log.close()
            uplink.cut()


@pytest.mark.parametrize(("count", "size"), [(1, 250_000), (60, 2000)])
async def test_a_backlog_crosses_a_slow_link_once(tmp_path, count, size):
    records = [os.urandom(size) for _ in range(count)]
    async with slow_log(tmp_path, records) as (log, uplink):
        found = []
        while len(found) < count:
            found += await log.read_on(len(found))
        assert found == records
        assert uplink.carried_bytes < 1.5 * count * size


async def test_a_read_ends_when_the_link_fails_within_a_record(tmp_path):
    async with slow_log(tmp_path, [os.urandom(250_000)]) as (log, uplink):
        asyncio.get_running_loop().call_later(1.5 * DIRECT_S, uplink.cut)
        with pytest.raises(StoreUnavailable, match="no answer"):
            await read_directly(log.links.clients()[0], Subjects("0"), 0, 1 << 20, DIRECT_S)


async def test_heartbeats_do_not_prolong_an_unanswered_read(tmp_path):
    async with slow_log(tmp_path, []) as (log, _):
        client, silent = log.links.clients()[0], Subjects("silent")
        await client.subscribe(silent.direct)
        reading = asyncio.ensure_future(read_directly(client, silent, 0, 1 << 20, DIRECT_S))
        while not reading.done():
            await log.heartbeat(b"alive")
            await asyncio.sleep(0.05)
        assert isinstance(reading.exception(), StoreUnavailable)
