"""A group does not take a withheld message for deleted while its commit is pending."""

import pytest

from broker_ext.wire import Properties, Property, Puback
from storage.api.errors import StoreFull, StoreUnavailable
from tests.support.mqtt import running

pytestmark = pytest.mark.promise("P15")

GROUP = b"$share/g/t"
JOBS = [b"%0200d" % number for number in range(6)]
SMALL_PACKETS = Properties(((Property.MAXIMUM_PACKET_SIZE, 100),))


@pytest.mark.parametrize("stored", [0, 2])
@pytest.mark.parametrize(
    "error",
    [None, StoreUnavailable("I/O error"), StoreFull("no space"), RuntimeError("a bug")],
    ids=["slow", "failed", "full", "split"],
)
async def test_a_member_that_joins_before_the_commit_gets_the_jobs_in_order(error, stored):
    async with running() as broker:
        broker.core.router.checks_acl = True
        await broker.offline_session(b"offline", GROUP)
        small = await broker.subscriber(
            b"small", GROUP, clean=True, version=5, properties=SMALL_PACKETS
        )
        large = await broker.connect(b"large", clean=True)
        office = await broker.connect(b"office", clean=True)
        await office.deliver(b"t", *JOBS[:stored])
        await broker.settled()

        commit = broker.store.hang_submit()
        for job in JOBS[stored:]:
            office.publish(b"t", job)
        await commit.reached.wait()
        group = broker.core.groups.groups[GROUP]
        await small.subscribe(GROUP)  # the group withholds the first uncommitted job
        await broker.turns(lambda: group.record._reading is None)
        await large.subscribe(GROUP)
        await broker.turns(lambda: group.record._reading is None)
        commit.release(error)

        for _ in JOBS[stored:]:
            await office.next(Puback)
        assert not broker.core.losses.recent
        assert await large.payloads(len(JOBS)) == JOBS
