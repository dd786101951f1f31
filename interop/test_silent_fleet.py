"""The alert FleetIsSilent, on a week of traffic of one broker, of a cluster and of shards."""

import asyncio
import re
from contextlib import closing
from itertools import accumulate
from random import Random
from urllib.parse import urljoin

import pytest

from interop.support.prometheus import check_firing, require, scrape
from tests.broker_ext.cluster.nodes import Nodes
from tests.broker_ext.shards.served import client_id_on, served
from tests.crash.broker import Fate
from tests.support.remote import Remote
from tests.support.waiting import until

pytestmark = pytest.mark.campaign

HOUR, DAY = 60, 24 * 60
BEGIN = 7 * DAY + HOUR
"""The minute in which a fault begins."""
METRIC = "amqtt_durable_published_total"


def check(folder, series, period, step=5):
    minutes = max(map(len, series.values())) - 1
    check_firing(folder, "FleetIsSilent", [(series, period)], minutes=minutes, step=step)


def traffic(per_minute, minutes):
    return {METRIC: list(accumulate(map(per_minute, range(minutes + 1))))}


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("left", "lasts", "period"),
    [
        pytest.param(0, 14, (), id="a short outage"),
        pytest.param(0, DAY, (20, DAY), id="a day without traffic", marks=pytest.mark.nightly),
        pytest.param(10, HOUR, (20, HOUR), id="most devices"),
        pytest.param(90, HOUR, (), id="a few devices", marks=pytest.mark.nightly),
    ],
)
def test_the_alert_fires_only_during_an_outage(left, lasts, period, tmp_path):
    def per_minute(minute):
        return left if BEGIN < minute <= BEGIN + lasts else 100

    series = traffic(per_minute, BEGIN + lasts + HOUR)
    check(tmp_path, series, [BEGIN + minute for minute in period])


RHYTHMS = {
    "quiet nights": lambda minute: 300 if minute % DAY < 18 * HOUR else 5,
    "a day of rest": lambda minute: 0 if minute // DAY % 7 == 1 else 300,
    "a wake every 10 minutes": lambda minute: 0 if minute % 10 else 500,
    "a wake every 30 minutes": lambda minute: 0 if minute % 30 else 500,
}


@pytest.mark.nightly
@pytest.mark.parametrize("rhythm", RHYTHMS)
def test_an_ordinary_rhythm_raises_no_alert(rhythm, tmp_path):
    check(tmp_path, traffic(RHYTHMS[rhythm], 9 * DAY), ())


class Recording:
    """Stretches real scrapes to long series, by repeating what one round of messages has added."""

    def __init__(self):
        self.series = {}
        self._minutes = 0

    async def add(self, minutes, urls, ports, client_ids):
        """Let each client publish ten messages a minute. ``urls`` has the instances that are up."""
        before = await asyncio.to_thread(self._counters, urls)
        for port, client_id in zip(ports, client_ids, strict=True):
            with closing(Remote(port)) as remote:
                device = await remote.connect(client_id)
                await device.deliver(b"readings", *[b"20"] * 10)
        after = await asyncio.to_thread(self._counters, urls)
        assert sum(after.values()) - sum(before.values()) == 10 * len(client_ids)
        for name, count in before.items():
            samples = self.series.setdefault(name, [])
            start = samples[-1] if samples and count else count  # 0 follows a restart
            samples += [None] * (self._minutes - len(samples))
            samples += [start + (after[name] - count) * (n + 1) for n in range(minutes)]
        self._minutes += minutes

    @staticmethod
    def _counters(urls):
        counters = {}
        for instance, url in urls.items():
            for name, value in scrape(url).items():
                if name.startswith(METRIC):
                    labels = f'job="mqtt",instance="{instance}",{name[len(METRIC) + 1 : -1]}'
                    counters[f"{METRIC}{{{labels}}}"] = float(value)
        return counters

    async def check_that_only_silence_fires(self, folder, urls):
        last = self._minutes - 1
        await self.add(HOUR, urls, [], [])
        await asyncio.to_thread(check, folder, self.series, (last + 20, last + HOUR))


@pytest.mark.nightly
@pytest.mark.timeout(300)
async def test_a_failover_is_no_silence(tmp_path):
    def url_of(node):
        log = (tmp_path / f"{node}.log").read_text()
        return "".join(re.findall(r"the dashboard is at (\S+)", log)[-1:])

    async def serving(node):
        await until(lambda: nodes._answers(nodes.ports[node]), timeout_s=90)
        await until(lambda: url_of(node))
        return url_of(node)

    require("promtool")
    nodes = Nodes(tmp_path, Random(0), options=("--admin", "127.0.0.1:0"))  # noqa: S311 - no secret
    recording, devices = Recording(), [b"north", b"south"]
    try:
        nodes.start(Fate())
        await nodes.listens()
        urls = {node: await serving(node) for node in nodes.ports}
        await recording.add(BEGIN + 1, urls, nodes.ports.values(), devices)
        (standby,) = nodes.ports.keys() - {nodes._owner}
        await nodes.kill()
        urls = {standby: await serving(standby)}
        await recording.add(5, urls, [], [])  # the devices take their time to reconnect
        await recording.add(HOUR, urls, [nodes.ports[standby]] * 2, devices)
        nodes.start(Fate())
        urls = {node: await serving(node) for node in nodes.ports}
        await recording.add(HOUR, urls, nodes.ports.values(), devices)
        await recording.check_that_only_silence_fires(tmp_path, urls)
    finally:
        await nodes.end()


@pytest.mark.nightly
@pytest.mark.timeout(300)
async def test_the_restart_of_a_shard_is_no_silence(tmp_path):
    require("promtool")
    recording, devices = Recording(), [client_id_on(shard, 2).encode() for shard in (0, 1)]
    with served(tmp_path / "data", 2, "--admin", "127.0.0.1:0") as shards:
        urls, ports = {"host": urljoin(shards.page, "/").rstrip("/")}, [shards.port] * 2
        await recording.add(BEGIN + 1, urls, ports, devices)
        shards.kill(1)
        shards.wait_until_back(1)
        await recording.add(HOUR, urls, ports, devices)
        await recording.check_that_only_silence_fires(tmp_path, urls)
