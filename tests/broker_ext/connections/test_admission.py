"""A fleet that connects at once is handled a few CONNECTs at a time."""

import asyncio

import pytest

from broker_ext.connections import admission
from broker_ext.wire import Connack

IN_PROGRESS_MAX = 3
IDS = [b"device-%d" % n for n in range(10)]


@pytest.fixture(autouse=True)
def few_places(monkeypatch):
    monkeypatch.setattr(admission, "IN_PROGRESS_MAX", IN_PROGRESS_MAX)
    monkeypatch.setattr(admission, "COUNTED_S", 3600)


async def arrive(broker, client_ids, *, hang=True):
    """Send CONNECTs in order. With ``hang``, their authentication blocks."""
    broker.authenticating = asyncio.Event() if hang else None
    clients = []
    for client_id in client_ids:
        clients.append(client := await broker.dial())
        client.send(client.connect_packet(client_id))
        await broker.turns(lambda: len(handshakes(broker)) == len(clients))
    return clients


def handshakes(broker):
    return [one.handshake for one in broker.core.connection_set.connections if one.handshake]


def begun(broker):
    return sum(one.task is not None for one in handshakes(broker))


async def test_a_commit_has_only_a_few_connects_and_they_keep_their_order(broker):
    clients = await arrive(broker, IDS)
    assert begun(broker) == IN_PROGRESS_MAX
    batches = broker.core.committer.batches
    broker.authenticating.set()
    for client in clients:
        await client.next(Connack)
    assert list(broker.core.registry.owners) == IDS
    assert broker.core.committer.batches - batches >= len(IDS) / IN_PROGRESS_MAX


async def test_hung_connects_do_not_block_other_clients(broker, monkeypatch):
    monkeypatch.setattr(admission, "COUNTED_S", 0.001)
    await arrive(broker, IDS)
    hanging, broker.authenticating = broker.authenticating, None
    await broker.connect(b"bystander")
    hanging.set()


async def test_a_client_that_leaves_the_queue_frees_its_slot(broker):
    *gone, last = await arrive(broker, IDS)
    for client in gone:
        await client.cut()
    broker.authenticating.set()
    await last.next(Connack)
    assert list(broker.core.registry.owners) == IDS[-1:]


async def test_a_long_commit_gathers_few_connects_until_it_counts_as_hanging(broker, monkeypatch):
    monkeypatch.setattr(admission, "COUNTED_S", 0.001)
    monkeypatch.setattr(admission, "AT_STORE_MAX", IN_PROGRESS_MAX)
    monkeypatch.setattr(admission, "HANGING_S", 3600)
    commit = broker.store.hang_submit()
    clients = await arrive(broker, IDS, hang=False)
    await asyncio.sleep(10 * admission.COUNTED_S)
    assert begun(broker) == IN_PROGRESS_MAX
    monkeypatch.setattr(admission, "HANGING_S", 0.005)
    await broker.connect(b"transient", clean=True)
    commit.release()
    for client in clients:
        await client.next(Connack)
