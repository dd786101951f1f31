"""Stores of release 0.2.0 are split, and their devices return to `serve --shards`.

`homed` returns a client id that belongs to a given shard. `RecordedDeployment` unpacks a store that
an earlier release wrote.
"""

import asyncio
import subprocess
import sys
from collections import Counter
from contextlib import asynccontextmanager, closing

import pytest

from broker_ext.wire import Publish
from tests.broker_ext.shards.served import served
from tests.broker_ext.shards.stores import command, files_beside_mark, files_of, homed
from tests.releases import traffic
from tests.releases.recorded import RecordedDeployment
from tests.support import processes
from tests.support.releases import source_of
from tests.support.remote import Remote

pytestmark = [pytest.mark.nightly, pytest.mark.campaign]

RELEASE = "ea253c7"
WORKERS = b"$share/workers/jobs"
MEMBERS = [homed(index, 4, b"worker") for index in (1, 2, 3)]


class SplitDeployment(RecordedDeployment):
    async def _is_listening(self):
        log = (self.folder / "log").read_text()
        assert self._process.poll() is None, log
        return "listening on" in log


async def test_clients_resume_in_the_middle_of_their_exchanges(tmp_path):
    deployment, shards = SplitDeployment(tmp_path, "13-lmdb-topics"), tmp_path / "shards"
    await command(
        "split", "--data", deployment.data, "--key-file", deployment.keys, "--shards", 4, shards
    )
    deployment.data = shards
    async with deployment.serving(shards=4, on_generation_change="reset"):
        await traffic.come_back(deployment, deployment.packet_ids)


@pytest.fixture
def released(tmp_path_factory):
    """A ``start`` function for ``processes.serving`` that runs the released code."""
    source = source_of(RELEASE, tmp_path_factory)

    def start(*arguments, out, err):
        program = [sys.executable, "-c", "from broker_ext.cli import main; main()", *arguments]
        return subprocess.Popen(program, cwd=source, stdout=out, stderr=err)

    return start


class Devices:
    """Offline devices and members of a group, and what was acknowledged for them."""

    def __init__(self, number):
        self.owed = {b"device-%d" % index: [] for index in range(number)}
        self.jobs = []

    async def subscribe(self, deployment):
        for name in self.owed:
            await deployment.offline_session(name, (b"cmd/" + name, 2), b"cmd/all", version=5)
        for name in MEMBERS:
            await deployment.offline_session(name, (WORKERS, 2), version=5)

    async def publish(self, deployment, label):
        backend = await deployment.connect(b"backend", clean=True)
        await backend.deliver(b"cmd/all", label)
        for name, owed in self.owed.items():
            own = [b"%s %s %d" % (label, name, number) for number in range(10)]
            await backend.deliver(b"cmd/" + name, *own, qos=2)
            owed += [label, *own]
        jobs = [b"%s %d" % (label, number) for number in range(150)]
        await backend.deliver(b"jobs", *jobs, qos=2)
        self.jobs += jobs
        await backend.disconnect()

    async def must_resume(self, deployment, *, is_checked):
        """Assert that each backlog arrives once and in order, followed by a new message."""
        await (await deployment.connect(b"backend", clean=True)).deliver(b"cmd/all", b"end")
        for name, owed in self.owed.items():
            device = await deployment.resume(name, version=5)
            assert (b"409" not in repr(device.connack.properties.pairs).encode()) == is_checked
            assert await device.payloads(len(owed) + 1) == [*owed, b"end"]
            device.abort()
        # Only one member returns at first, so the backlogs of all shards must reach that member.
        member = await deployment.resume(MEMBERS[-1], version=5)
        got = await member.publishes(len(self.jobs))
        assert Counter(one.payload for one in got) == Counter(self.jobs)
        assert {one.topic for one in got} == {b"jobs"}
        for other in [member, *[await deployment.resume(name, version=5) for name in MEMBERS[:-1]]]:
            assert not [one for one in await other.until_ping() if type(one) is Publish]


@asynccontextmanager
async def serving(data, shards):
    """Run shards, which end by SIGTERM."""
    with served(data, shards) as broker, closing(Remote(broker.port)) as deployment:
        yield deployment
        deployment.close()
        assert await asyncio.to_thread(broker.stop) == 0, broker.log


async def test_a_fleet_keeps_its_backlogs_through_splits_and_a_restore(tmp_path, released, long):
    old, two, four, backup = (tmp_path / name for name in ("old", "two", "four", "backup"))
    devices = Devices(2000 if long else 100)
    quietly = "--bind", "127.0.0.1:0", "--log-level", "error"  # nobody reads the pipe of its log
    with (
        processes.serving("--data", str(old), *quietly, start=released) as broker,
        closing(Remote(broker.port)) as deployment,
    ):
        await devices.subscribe(deployment)
        await devices.publish(deployment, b"released")
    before = files_of(old)
    await command("split", "--data", old, "--shards", 2, two)
    assert files_beside_mark(old) == before

    async with serving(two, 2) as deployment:
        await devices.publish(deployment, b"sharded")
        for index in range(2):  # a SUBACK says that its shard has committed all of that
            await deployment.offline_session(homed(index, 2, b"barrier"), b"committed")
        await command("backup", "--data", two, backup)
        assert "is in use" in await command("split", "--data", two, "--shards", 4, four, code=1)
    await command("split", "--data", two, "--shards", 4, four)
    async with serving(four, 4) as deployment:
        await devices.must_resume(deployment, is_checked=True)
    await command("check", "--data", four)

    await command("restore", backup, "--data", two, "--force")
    async with serving(two, 2) as deployment:
        await devices.must_resume(deployment, is_checked=False)
